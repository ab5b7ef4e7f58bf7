//! Lists the clients that cause the load, limits the rate of a user, and disconnects clients.

use std::net::IpAddr;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::metadata::access::rate_limit::USER_LIMITS_SINCE;
use nodenomad_model::reports::client_table::Protocol;
use nodenomad_model::wording::counted;
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{DisconnectRequest, UserLimitSet};
use nodenomad_view::clients::{ClientList, user_text};
use nodenomad_view::humanize::format_duration;

use super::error::{Error, ErrorKind};
use super::members::{MEMBER_TIMEOUT, ask_all, warnings};
use super::outcome::Outcome;
use super::request::Request;
use super::upgrade;

/// A member whose clients are unknown is a warning, unless no member responds.
pub async fn list(client: &Client) -> Result<Outcome<ClientList>, Error> {
    let (client, mut loads) = (&client.with_timeout(MEMBER_TIMEOUT), Vec::new());
    let (request, add) = (|node| client.clients(node), |_, found| loads.extend(found));
    let missing = ask_all("cannot list the clients", client, request, add).await?;
    let list = ClientList::new(loads, missing.iter().map(|(node, _)| node.0).collect());
    let summary = counted(list.clients.len(), "client", "clients");
    Ok(Outcome::new(summary, list).warn(warnings("cannot list the clients of", &missing)))
}

/// Sets a user's own rate limit, or lifts it if `requests_per_s` is `None`. The limits of the user's roles still apply.
pub async fn limit(
    client: &Client,
    user: &str,
    requests_per_s: Option<u32>,
    duration: Option<Duration>,
) -> Result<Outcome, Error> {
    let name = user_text(user);
    let what = format!("cannot change the rate limit of {name}");
    if user.is_empty() {
        let error = Error::new(ErrorKind::Refused, what).hint("nomad clients disconnect '' --address IP");
        return Err(error.because("only an authenticated user can have a limit"));
    }
    upgrade::require(client, USER_LIMITS_SINCE, &what).await?;
    let duration_ms = duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1));
    let set = UserLimitSet {
        user: user.to_owned(),
        requests_per_s: requests_per_s.unwrap_or(0),
        duration_ms: duration_ms.unwrap_or(0),
    };
    let (_, outcome) = Request::access(Body::UserLimit(set), what).list("nomad clients").send(client).await?;
    let period = duration_ms.map(|ms| format!(", for {}", format_duration(ms))).unwrap_or_default();
    let summary = match requests_per_s {
        Some(rate) => {
            format!(
                "{name} is limited to {} per second at each node{period}",
                counted(rate, "request", "requests")
            )
        }
        None => format!("{name} now has only the limits of their roles"),
    };
    Ok(outcome.with(summary, ()))
}

/// Closes a user's connections to all members, and returns their number. An empty `address` or `protocol` selects all.
pub async fn disconnect(
    client: &Client,
    user: &str,
    address: &str,
    protocol: &str,
) -> Result<Outcome<u32>, Error> {
    let name = user_text(user);
    let what = format!("cannot disconnect {name}");
    if !address.is_empty() && address.parse::<IpAddr>().is_err() {
        return Err(
            Error::new(ErrorKind::Invalid, what).because("the address must be an IP address, without a port")
        );
    }
    if !protocol.is_empty() && Protocol::ALL.iter().all(|known| known.name() != protocol) {
        return Err(
            Error::new(ErrorKind::Invalid, what).because("the protocol must be native, redis, grpc or rest")
        );
    }
    let [user, address, protocol] = [user, address, protocol].map(str::to_owned);
    let order = DisconnectRequest { user, address, protocol, on_behalf_of: None };
    let (client, mut closed) = (&client.with_timeout(MEMBER_TIMEOUT), 0);
    let request = |node| client.disconnect(node, order.clone());
    let missing = ask_all(&what, client, request, |_, count: u32| closed += count).await?;
    let summary = match closed {
        0 => format!("{name} has no such connection"),
        _ => format!(
            "closed {} of {name}, who can connect again",
            counted(closed, "connection", "connections")
        ),
    };
    Ok(Outcome::new(summary, closed).warn(warnings("cannot close the connections to", &missing)))
}
