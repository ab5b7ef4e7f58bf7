//! Hierarchical round-robin queuing: traffic classes take turns, then the users of a class, then the connections of
//! a user.
//!
//! A user gains nothing by opening more connections, and programs that share a user are still isolated from each
//! other. An empty queue holds no memory for its past callers. The queue has no bound of its own.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound;

/// The kinds of traffic that are queued separately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrafficClass {
    /// Requests of users, through any protocol.
    #[default]
    Client,
    /// Requests that a member makes for itself.
    Member,
    /// Backups, restores and garbage collection.
    Background,
}

/// The order in which the classes are served. A class with an empty queue is skipped.
const TURNS: [TrafficClass; 8] = {
    use TrafficClass::*;
    [Client, Member, Client, Client, Background, Client, Member, Client]
};

/// The origin of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallerId {
    /// The kind of traffic.
    pub class: TrafficClass,
    /// See [`user_id`].
    pub user: u64,
    /// See [`address_id`].
    pub connection: u64,
}

/// Identifies a user by a hash of its name, which is the same on every node.
pub fn user_id(name: &str) -> u64 {
    fnv1a(name.bytes())
}

/// Identifies a connection by a hash of the client's address. Never 0.
pub fn address_id(address: SocketAddr) -> u64 {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    fnv1a(ip.octets().into_iter().chain(address.port().to_be_bytes())).max(1)
}

fn fnv1a(bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

/// Where a caller's next request would stand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// An upper bound on the requests that are served up to and including this one, if no others arrive.
    pub turns: usize,
    /// The waiting requests of the same user.
    pub of_user: usize,
    /// The waiting requests of the same connection.
    pub of_connection: usize,
}

/// Queues that take turns in the order of their keys. None of them is empty.
#[derive(Debug)]
struct Rotation<Q> {
    queues: BTreeMap<u64, Q>,
    last_served: u64,
    /// The number of requests in all queues.
    len: usize,
}

/// The requests of one connection, each with its ticket, oldest first.
type Requests<T> = VecDeque<(u64, T)>;

/// Waiting requests, which leave in a fair order.
#[derive(Debug)]
pub struct FairQueue<T> {
    /// Indexed by [`TrafficClass`].
    classes: [Rotation<Rotation<Requests<T>>>; 3],
    /// The index in `TURNS` of the class that was served last.
    turn: usize,
    last_ticket: u64,
}

impl<Q> Default for Rotation<Q> {
    fn default() -> Rotation<Q> {
        Rotation { queues: BTreeMap::new(), last_served: 0, len: 0 }
    }
}

impl<Q> Rotation<Q> {
    /// Passes the turn to the next queue.
    fn advance(&mut self) -> Option<(u64, &mut Q)> {
        let later = self.queues.range((Bound::Excluded(self.last_served), Bound::Unbounded));
        self.last_served = *later.chain(&self.queues).next()?.0;
        Some((self.last_served, self.queues.get_mut(&self.last_served)?))
    }

    /// How many requests this rotation serves until the queue `key` has had `own` turns, including a new request.
    fn turns(&self, key: u64, own: usize) -> usize {
        let queues = self.queues.len() + usize::from(!self.queues.contains_key(&key));
        (own * queues).min(self.len + 1)
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue { classes: Default::default(), turn: 0, last_ticket: 0 }
    }
}

impl<T> FairQueue<T> {
    /// The number of waiting requests.
    pub fn len(&self) -> usize {
        self.classes.iter().map(|users| users.len).sum()
    }

    /// Whether no request is waiting.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Where a new request of `caller` would stand.
    pub fn position(&self, caller: CallerId) -> Position {
        let users = &self.classes[caller.class as usize];
        let connections = users.queues.get(&caller.user);
        let requests = connections.and_then(|connections| connections.queues.get(&caller.connection));
        let of_connection = requests.map_or(0, VecDeque::len);
        let of_user = connections.map_or(0, |connections| connections.len);
        let in_user = connections.map_or(1, |all| all.turns(caller.connection, of_connection + 1));
        let in_class = users.turns(caller.user, in_user);
        let own = TURNS.iter().filter(|class| **class == caller.class).count();
        let is_competing = |class: &&TrafficClass| **class != caller.class && self.has_waiting(**class);
        let others = TURNS.iter().filter(is_competing).count();
        let turns = (in_class * (own + others)).div_ceil(own).min(self.len() + 1);
        Position { turns, of_user, of_connection }
    }

    /// Adds a request, and returns the ticket with which it can be removed.
    pub fn push(&mut self, caller: CallerId, request: T) -> u64 {
        self.last_ticket += 1;
        let users = &mut self.classes[caller.class as usize];
        let connections = users.queues.entry(caller.user).or_default();
        connections.queues.entry(caller.connection).or_default().push_back((self.last_ticket, request));
        connections.len += 1;
        users.len += 1;
        self.last_ticket
    }

    /// Removes the oldest request of the connection whose turn it is. If that request `is_stale`, removes the
    /// connection's newest request instead (adaptive LIFO): under overload, serving the oldest would make every
    /// request wait until it has too little time left to succeed.
    pub fn pop(&mut self, is_stale: impl FnOnce(&T) -> bool) -> Option<T> {
        let mut turns = (1..=TURNS.len()).map(|step| (self.turn + step) % TURNS.len());
        let turn = turns.find(|turn| self.has_waiting(TURNS[*turn]))?;
        self.turn = turn;
        let class = TURNS[turn];
        let (user, connections) = self.classes[class as usize].advance()?;
        let (connection, requests) = connections.advance()?;
        let (ticket, _) = if is_stale(&requests.front()?.1) { requests.back()? } else { requests.front()? };
        let ticket = *ticket;
        self.remove(CallerId { class, user, connection }, ticket)
    }

    /// Removes a request. Returns `None` if it has already left the queue.
    pub fn remove(&mut self, caller: CallerId, ticket: u64) -> Option<T> {
        let users = &mut self.classes[caller.class as usize];
        let connections = users.queues.get_mut(&caller.user)?;
        let requests = connections.queues.get_mut(&caller.connection)?;
        let index = requests.binary_search_by_key(&ticket, |(ticket, _)| *ticket).ok()?;
        let (_, request) = requests.remove(index)?;
        if requests.is_empty() {
            connections.queues.remove(&caller.connection);
        }
        connections.len -= 1;
        if connections.len == 0 {
            users.queues.remove(&caller.user);
        }
        users.len -= 1;
        Some(request)
    }

    fn has_waiting(&self, class: TrafficClass) -> bool {
        self.classes[class as usize].len > 0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::TrafficClass::*;
    use super::*;

    fn client(user: u64, connection: u64) -> CallerId {
        CallerId { class: Client, user, connection }
    }

    fn queue_of(callers: &[(CallerId, &str)]) -> FairQueue<char> {
        let mut queue = FairQueue::default();
        for (caller, requests) in callers {
            requests.chars().for_each(|request| _ = queue.push(*caller, request));
        }
        queue
    }

    fn drain(mut queue: FairQueue<char>) -> String {
        std::iter::from_fn(|| queue.pop(|_| false)).collect()
    }

    #[test]
    fn users_take_turns_and_so_do_their_connections() {
        let queue = queue_of(&[(client(1, 1), "abcd"), (client(1, 2), "XY"), (client(2, 3), "12")]);
        assert_eq!(queue.position(client(3, 4)), Position { turns: 3, of_user: 0, of_connection: 0 });
        assert_eq!(queue.position(client(1, 1)), Position { turns: 9, of_user: 6, of_connection: 4 });
        assert_eq!(drain(queue), "a1X2bYcd");
    }

    #[test]
    fn classes_share_the_turns_by_weight() {
        let of = |class| CallerId { class, ..CallerId::default() };
        let queue = queue_of(&[(of(Background), "bbbb"), (of(Member), "mmmm"), (of(Client), "cccccccccc")]);
        assert_eq!(drain(queue), "mccbcmccmccbcmccbb");
    }

    #[test]
    fn the_newest_request_goes_first_while_the_oldest_is_stale() {
        let mut queue = queue_of(&[(client(1, 1), "Abc")]);
        let order: String = std::iter::from_fn(|| queue.pop(char::is_ascii_uppercase)).collect();
        assert_eq!(order, "cbA");
    }

    proptest! {
        #[test]
        fn every_request_leaves_once_and_no_caller_is_remembered(
            requests in prop::collection::vec((0..3usize, 0..3u64, 0..3u64, any::<bool>()), 0..60),
        ) {
            let (mut queue, mut expected, mut cancelled) = (FairQueue::default(), Vec::new(), Vec::new());
            for (n, (class, user, connection, cancels)) in requests.into_iter().enumerate() {
                let caller = CallerId { class: [Client, Member, Background][class], user, connection };
                let ticket = queue.push(caller, n);
                if cancels { cancelled.push((caller, ticket, n)) } else { expected.push(n) }
            }
            for (caller, ticket, n) in cancelled {
                prop_assert_eq!((queue.remove(caller, ticket), queue.remove(caller, ticket)), (Some(n), None));
            }
            prop_assert_eq!(queue.len(), expected.len());
            let mut served: Vec<usize> = std::iter::from_fn(|| queue.pop(|n| n % 2 == 0)).collect();
            served.sort_unstable();
            prop_assert_eq!(served, expected);
            prop_assert!(queue.classes.iter().all(|users| users.queues.is_empty()));
        }
    }
}
