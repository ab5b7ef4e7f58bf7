use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream;
use proptest::prelude::*;
use tokio::sync::oneshot;

use super::super::types::{self, log_id};
use super::*;

/// The numbers of the appends in flight at the follower, and their order of arrival.
#[derive(Default)]
struct Follower {
    in_flight: BTreeSet<u64>,
    arrived: Vec<u64>,
}

type Answer = LocalBoxFuture<'static, Result<AppendEntriesResponse<Types>, RpcFailure>>;
type Answers = Vec<Option<oneshot::Sender<()>>>;

const USUAL: Route = Route { class: Class::Append, permits: PERMITS / APPENDS_IN_FLIGHT };
const COPIED: Route = Route { class: Class::Bulk, permits: 1 };

/// Creates appends of one entry each, some of them exclusive, and the senders that complete them.
fn appends(
    alone: &[bool],
    others: Route,
    follower: &Rc<RefCell<Follower>>,
) -> (Vec<Append<Answer>>, Answers) {
    let one = |(n, alone): (u64, bool)| {
        let (answer, answered) = oneshot::channel();
        let follower = follower.clone();
        let append = Append {
            number: n,
            previous: Some(log_id(1, n)),
            last: Some(log_id(1, n + 1)),
            route: if alone { Route::exclusive(others.class) } else { others },
            answer: async move {
                follower.borrow_mut().arrived.push(n);
                follower.borrow_mut().in_flight.insert(n);
                answered.await.expect("the test answers");
                follower.borrow_mut().in_flight.remove(&n);
                Ok(AppendEntriesResponse::Success)
            }
            .boxed_local(),
        };
        (append, Some(answer))
    };
    (0..).zip(alone.iter().copied()).map(one).unzip()
}

proptest! {
    #[test]
    fn exclusive_appends_are_sent_alone_and_order_is_kept(
        alone in prop::collection::vec(prop::bool::weighted(0.3), 1..20),
        picks in prop::collection::vec(any::<prop::sample::Index>(), 20),
        copied in any::<bool>(),
    ) {
        let (others, most_others) = if copied { (COPIED, PERMITS) } else { (USUAL, APPENDS_IN_FLIGHT) };
        let follower = Rc::new(RefCell::new(Follower::default()));
        let (appends, mut answers) = appends(&alone, others, &follower);
        let mut stream = Box::pin(send_in_order(stream::iter(appends), RequestEnds::default()));
        let mut context = Context::from_waker(Waker::noop());
        let (mut results, mut most) = (Vec::new(), 0);
        for pick in picks {
            while let Poll::Ready(Some(answer)) = stream.as_mut().poll_next(&mut context) {
                results.push(answer.unwrap().unwrap().unwrap().index);
            }
            let in_flight: Vec<u64> = follower.borrow().in_flight.iter().copied().collect();
            most = most.max(in_flight.len());
            prop_assert!(in_flight.len() <= most_others);
            let is_alone = in_flight.iter().any(|n| alone[*n as usize]);
            prop_assert!(!is_alone || in_flight.len() == 1, "{in_flight:?} of {alone:?}");
            // Any append in flight may complete next.
            if !in_flight.is_empty() {
                let next = in_flight[pick.index(in_flight.len())];
                answers[next as usize].take().expect("answered once").send(()).expect("it waits");
            }
        }
        while let Poll::Ready(Some(answer)) = stream.as_mut().poll_next(&mut context) {
            results.push(answer.unwrap().unwrap().unwrap().index);
        }
        let count = alone.len() as u64;
        prop_assert_eq!(&follower.borrow().arrived, &(0..count).collect::<Vec<_>>());
        prop_assert_eq!(results, (1..=count).collect::<Vec<_>>());
        let together = alone.len().min(most_others);
        prop_assert!(alone.contains(&true) || most == together, "non-exclusive appends are pipelined: {} of {}", most, together);
    }
}

#[test]
fn large_appends_use_a_separate_connection_in_order() {
    const SMALL: usize = 1000;
    const LARGE: usize = 400 << 10;
    const LARGER: usize = 4 << 20;
    const HUGE: usize = 16 << 20;
    let mut router = Router::new(Class::Append);
    let (alone, exclusive_bulk) = (Route::exclusive(Class::Append), Route::exclusive(Class::Bulk));
    let requests = [
        // Size in bytes, whether it is part of a copy, and the expected route.
        (SMALL, true, USUAL),
        (LARGE, true, exclusive_bulk),
        (LARGE, true, COPIED),
        (SMALL, true, COPIED),
        (LARGER, true, Route { permits: 8, ..COPIED }),
        (HUGE, true, exclusive_bulk),
        (SMALL, false, alone),
        (SMALL, false, USUAL),
        // A single large append does not switch connections. A second one suggests that more will follow.
        (LARGE, false, alone),
        (SMALL, false, USUAL),
        (LARGE, false, alone),
        (LARGE, false, exclusive_bulk),
        (LARGE, false, COPIED),
        (SMALL, false, alone),
    ];
    for (n, (bytes, is_copied, route)) in requests.into_iter().enumerate() {
        assert_eq!(router.choose(bytes, is_copied), route, "{n}");
    }
}

/// Two requests end at 5 and a third at 6, and all succeed. openraft receives only the second and third
/// responses.
#[test]
fn response_is_withheld_if_a_later_request_ends_at_the_same_position() {
    let ends = RequestEnds::default();
    let positions = [(4, 5), (5, 5), (5, 6)].map(|(previous, last)| (log_id(1, previous), log_id(1, last)));
    let appends = (1..).zip(positions).map(|(number, (previous, last))| {
        ends.record(number, Some(last));
        let answer = async { Ok(AppendEntriesResponse::Success) };
        Append { number, previous: Some(previous), last: Some(last), route: USUAL, answer }
    });
    // All were made before any was answered.
    let appends: Vec<_> = appends.collect();
    let mut stream = Box::pin(send_in_order(stream::iter(appends), ends.clone()));
    let mut context = Context::from_waker(Waker::noop());
    let mut results = Vec::new();
    while let Poll::Ready(Some(answer)) = stream.as_mut().poll_next(&mut context) {
        results.push(answer.unwrap().unwrap().unwrap().index);
    }
    assert_eq!(results, [5, 6], "position 5 is reported once, for the second request");
    assert_eq!(ends.0.lock().len(), 1, "acknowledged positions are dropped");
}

/// A commit index update that was merged into the next entries was never sent, but openraft does not know
/// that.
#[test]
fn unsent_request_is_acknowledged_by_a_later_response() {
    let ends = RequestEnds::default();
    let at = |index| Some(log_id(1, index));
    for (number, last) in [(1, 5), (2, 5), (3, 6)] {
        ends.record(number, at(last));
    }
    assert!(!ends.is_latest(1, at(5)), "openraft would mistake this for the response to the second request");
    assert!(ends.is_latest(3, at(6)));
}

fn conflict(confirmed: u64, previous: Option<u64>) -> Result<StreamAppendResult<Types>, RpcFailure> {
    let at = |index| log_id(3, index);
    interpret_response(
        &mut Some(at(confirmed)),
        previous.map(at),
        Some(at(99)),
        AppendEntriesResponse::Conflict,
    )
}

#[test]
fn conflict_below_the_acknowledged_position_is_a_network_error() {
    assert!(matches!(conflict(7, Some(8)), Ok(Err(StreamAppendError::Conflict(at))) if at == log_id(3, 8)));
    for previous in [None, Some(1), Some(7)] {
        assert!(matches!(conflict(7, previous), Err(RPCError::Network(_))), "{previous:?}");
    }
}

#[test]
fn acknowledged_position_follows_the_responses() {
    let mut confirmed = None;
    let (first, second, third) = (Some(log_id(3, 1)), Some(log_id(3, 5)), Some(log_id(3, 9)));
    let results =
        interpret_response(&mut confirmed, first, third, AppendEntriesResponse::PartialSuccess(second));
    assert_eq!((results.unwrap().unwrap(), confirmed), (second, second));
    let vote = types::Vote::new(4, 2);
    let results = interpret_response(&mut confirmed, second, third, AppendEntriesResponse::HigherVote(vote));
    assert!(matches!(results, Ok(Err(StreamAppendError::HigherVote(higher))) if higher == vote));
    assert_eq!(confirmed, second);
    let results = interpret_response(&mut confirmed, second, third, AppendEntriesResponse::Success);
    assert_eq!((results.unwrap().unwrap(), confirmed), (third, third));
}
