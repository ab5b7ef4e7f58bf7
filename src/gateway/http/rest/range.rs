//! `/v1/range`: range scans, as pages or as one stream of JSON lines.

use std::convert::Infallible;
use std::num::NonZeroU64;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use nodenomad_api::data::read::{Folders, Page, Scan};
use nodenomad_api::json::{Base64, Text, either, text_or_base64};
use nodenomad_api::{Call, Json, Problem, Query, Ts, proto};
use nodenomad_model::data::key::{Key, KeyRange};
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::{IntoParams, ToSchema};

use super::headers;
use super::row::{Row, key_range, with_fresh_timestamp};

/// The size of a page without `limit`.
pub const LIMIT_DEFAULT: u64 = 100;
const JSON_LINES: &str = "application/x-ndjson";

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RangeParameters {
    /// Selects the keys that start with this prefix. Without a prefix or bounds, all keys are selected.
    #[param(example = "/")]
    prefix: Option<Text>,
    /// The prefix, in base64.
    prefix_b64: Option<Base64>,
    /// The first key, inclusive.
    start: Option<Text>,
    /// The first key, in base64.
    start_b64: Option<Base64>,
    /// The end, exclusive.
    end: Option<Text>,
    /// The end, in base64.
    end_b64: Option<Base64>,
    /// The maximum number of rows and folders. A page has 100 by default, and at most 4,096 or about 1 MiB.
    #[param(value_type = Option<u64>, minimum = 1)]
    limit: Option<NonZeroU64>,
    /// Returns the rows in descending key order.
    reverse: Option<bool>,
    /// Omits the values.
    keys_only: Option<bool>,
    /// Groups the keys that contain this text after the prefix into `folders`.
    delimiter: Option<Text>,
    /// Reads the state at this timestamp. The default is a fresh snapshot.
    at: Option<Ts>,
    /// The `next` of the previous page. Repeat the other parameters unchanged.
    page: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct RangePage {
    rows: Vec<Row>,
    folders: Vec<Folder>,
    /// The timestamp at which all pages are read, or 0 for a range in the memory tier.
    at: Ts,
    /// The value of `page` for the next page, or null after the last page.
    #[schema(required)]
    next: Option<String>,
}

/// A group of keys with a common prefix, which ends with the delimiter.
#[derive(Serialize, ToSchema)]
pub struct Folder {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    prefix: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    prefix_b64: Option<Base64>,
}

/// List a range of keys
///
/// Returns one page. All pages read the same snapshot; status 410 means that it has expired. With
/// `Accept: application/x-ndjson`, returns all rows, one per line, and then `{"end":true,"rows":N,"at":TS}`. A stream
/// without that line is incomplete. Keys that hold Redis collections are skipped. The memory tier has no snapshots: a
/// range inside it returns the latest rows, and a wider range skips it and sets the header `Nomad-Skipped`.
#[utoipa::path(
    get, path = "/v1/range", tag = "Keys", operation_id = "list_keys",
    params(RangeParameters),
    responses((status = 200, description = "The rows.", content((RangePage = "application/json"), (String = "application/x-ndjson")))),
)]
pub async fn range(
    call: Call,
    Query(query): Query<RangeParameters>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let range = key_range([
        (query.prefix, query.prefix_b64),
        (query.start, query.start_b64),
        (query.end, query.end_b64),
    ])?;
    let delimiter = either("delimiter", query.delimiter, None)?.filter(|delimiter| !delimiter.is_empty());
    let folders = delimiter.map(|delimiter| Folders { prefix_bytes: range.prefix.len(), delimiter });
    let (reverse, keys_only) = (query.reverse.unwrap_or(false), query.keys_only.unwrap_or(false));
    let token = query.page.as_deref().map(|page| PageToken::decode(page, reverse, query.at)).transpose()?;
    let at = token.as_ref().map(|token| token.at).or(query.at).map_or(0, |at| at.0);
    let request = proto::RangeRequest { range: Some(range), limit: 0, reverse, keys_only, at };
    let mut scan = Scan { folders, ..Scan::begin(&call, &request).await? };
    if let Some(token) = token {
        scan.range = scan.range.intersection(&token.rest());
    }
    let (range, limit) = (scan.range.clone(), query.limit.map(NonZeroU64::get));
    let skipped = (scan.at.0 != 0).then(|| headers::skipped(&call, &range));
    let response = match headers::accepts(&headers, JSON_LINES) {
        true => lines(&call, scan, limit.unwrap_or(u64::MAX)).await,
        false => page(&call, &scan, limit.unwrap_or(LIMIT_DEFAULT)).await,
    };
    match response {
        Ok(response) => Ok((skipped, response).into_response()),
        Err(problem) => Err(with_fresh_timestamp(&call, range, problem).await),
    }
}

async fn page(call: &Call, scan: &Scan, limit: u64) -> Result<Response, Problem> {
    let Page { rows, folders, rest } = scan.page(call, limit).await?;
    let (at, reverse) = (Ts(scan.at.0), scan.reverse);
    let bound = rest.and_then(|rest| if reverse { rest.end } else { Some(rest.start) });
    let page = RangePage {
        rows: rows.into_iter().map(|row| Row::new(row, !scan.keys_only)).collect(),
        folders: folders.into_iter().map(Folder::new).collect(),
        at,
        next: bound.map(|bound| PageToken { at, reverse, bound }.encode()),
    };
    Ok(Json(page).into_response())
}

async fn lines(call: &Call, scan: Scan, limit: u64) -> Result<Response, Problem> {
    let (at, with_values, request_id) = (Ts(scan.at.0), !scan.keys_only, call.request_id().to_owned());
    let pages = scan.pages(call.clone(), limit).await?;
    let chunks = stream::unfold(Some((pages, 0, request_id)), move |state| async move {
        let (mut pages, count, request_id) = state?;
        let mut chunk = Vec::new();
        let last = match pages.next().await {
            Some(Ok(page)) => {
                let count = count + page.rows.len();
                page.folders.into_iter().for_each(|folder| write_line(&mut chunk, &Folder::new(folder)));
                page.rows.into_iter().for_each(|row| write_line(&mut chunk, &Row::new(row, with_values)));
                return Some((chunk, Some((pages, count, request_id))));
            }
            Some(Err(problem)) => problem.to_json(&request_id),
            None => json!({ "end": true, "rows": count, "at": at }),
        };
        write_line(&mut chunk, &last);
        Some((chunk, None))
    });
    Ok(([(CONTENT_TYPE, JSON_LINES)], Body::from_stream(chunks.map(Ok::<_, Infallible>))).into_response())
}

fn write_line(chunk: &mut Vec<u8>, line: &impl Serialize) {
    serde_json::to_writer(&mut *chunk, line).expect("rows are serializable");
    chunk.push(b'\n');
}

impl Folder {
    pub fn new(prefix: Bytes) -> Folder {
        let (prefix, prefix_b64) = text_or_base64(prefix);
        Folder { prefix, prefix_b64 }
    }
}

pub fn invalid_page() -> Problem {
    Problem::invalid("`page` does not belong to this request")
        .hint("pass the `next` of the previous page, and repeat the other parameters unchanged")
}

/// Where a scan continues. A token only narrows the request's range, so it need not be signed.
struct PageToken {
    at: Ts,
    reverse: bool,
    /// The start of the remaining keys, or their end in a reverse scan.
    bound: Key,
}

impl PageToken {
    fn encode(&self) -> String {
        BASE64_URL_SAFE_NO_PAD
            .encode([&self.at.0.to_be_bytes()[..], &[u8::from(self.reverse)], self.bound.name()].concat())
    }

    fn decode(text: &str, reverse: bool, at: Option<Ts>) -> Result<PageToken, Problem> {
        let parse = || {
            let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
            let (ts, rest) = bytes.split_first_chunk()?;
            let bound = Key::FIRST_USER.sibling(rest.strip_prefix(&[u8::from(reverse)])?);
            let bound = Key::from_internal(bound.to_bytes()).ok()?;
            let ts = Some(Ts(u64::from_be_bytes(*ts))).filter(|ts| at.is_none_or(|at| at == *ts))?;
            Some(PageToken { at: ts, reverse, bound })
        };
        parse().ok_or_else(invalid_page)
    }

    fn rest(self) -> KeyRange {
        match self.reverse {
            false => KeyRange::new(self.bound, None),
            true => KeyRange::new(Key::FIRST_USER, Some(self.bound)),
        }
    }
}
