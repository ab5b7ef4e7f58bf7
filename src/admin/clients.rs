//! Lists the clients that cause the load, limits the rate of a user, and disconnects clients.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_model::reports::client_table::Protocol;
use nodenomad_model::wording::counted;
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{DisconnectRequest, UserLimitSet};
use nodenomad_view::clients::{self, ClientList, NODE_TIMEOUT, missing_because, user_text};
use nodenomad_view::humanize::format_duration;

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;
use super::request::Request;

/// A member whose clients are unknown is a warning, unless no member responds.
pub async fn list(client: &Client) -> Result<Outcome<ClientList>, Error> {
    let (list, warnings) =
        clients::list(client).await.map_err(|error| Error::cluster("cannot list the clients", error))?;
    Ok(Outcome::new(counted(list.clients.len(), "client", "clients"), list).warn(warnings))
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
    let order = &DisconnectRequest { user, address, protocol, on_behalf_of: None };
    let (client, members) = (&client.with_timeout(NODE_TIMEOUT), client.members());
    let requests =
        members.iter().map(|(node, _)| async move { (node, client.disconnect(*node, order.clone()).await) });
    let (mut closed, mut warnings) = (0, Vec::new());
    for (node, response) in join_all(requests).await {
        match response {
            Ok(count) => closed += count,
            Err(error) if warnings.len() + 1 == members.len() => return Err(Error::cluster(what, error)),
            Err(error) => {
                warnings.push(format!("the connections to {node} may be open: {}", missing_because(&error)))
            }
        }
    }
    let summary = match closed {
        0 => format!("{name} has no such connection"),
        _ => format!(
            "closed {} of {name}, who can connect again",
            counted(closed, "connection", "connections")
        ),
    };
    Ok(Outcome::new(summary, closed).warn(warnings))
}
