//! Tests of authentication with correct, wrong, expired and unknown secrets.

use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_machine::wall_clock::SimWallClock;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::UserRecord;
use nodenomad_net::identity::{Secrets, UserToken};
use prost::Message;
use tokio::task::LocalSet;

use super::*;

const NOW_MS: u64 = 1_767_225_600_000;
const LATER_MS: u64 = NOW_MS + 3_600_000;
const EXEC: Exec = Exec::Inline { delay: Duration::from_millis(1), gate: None };

/// Ann has a password and a token. Bob has an expired token.
fn authenticator() -> (Authenticator, UserToken, UserToken) {
    let (valid, expired) = (UserToken::generate(&Secrets::System), UserToken::generate(&Secrets::System));
    let token = |user: &str, token: &UserToken, expires_at_ms| CredentialRecord {
        id: token.id.clone(),
        user: user.to_owned(),
        kind: CredentialKind::CredentialToken.into(),
        hash: token.secret_hash().to_vec().into(),
        expires_at_ms,
        ..CredentialRecord::default()
    };
    let password = CredentialRecord {
        id: password_id("ann"),
        user: "ann".to_owned(),
        kind: CredentialKind::CredentialPassword.into(),
        password: PasswordHash::new(b"gute Nacht", &Secrets::System).to_text(),
        ..CredentialRecord::default()
    };
    let mut cluster = ClusterMetadata::default();
    for name in ["ann", "bob"] {
        let user = UserRecord { name: name.to_owned(), ..UserRecord::default() }.encode_to_vec();
        cluster.access.set(&SystemKey::User(name.to_owned()), Some(&user)).unwrap();
    }
    for credential in [token("ann", &valid, LATER_MS), token("bob", &expired, NOW_MS), password] {
        let key = SystemKey::Credential(credential.id.clone());
        cluster.access.set(&key, Some(&credential.encode_to_vec())).unwrap();
    }
    let clock = Clock::new(Arc::new(SimWallClock::new(NOW_MS)));
    (Authenticator::new(watch::channel(Arc::new(cluster)).1, clock, EXEC), valid, expired)
}

fn by_password(user: &str, password: &str) -> PresentedSecret {
    PresentedSecret::Password { user: user.to_owned(), password: password.to_owned().into() }
}

fn by_token(token: &UserToken, secret: &[u8]) -> PresentedSecret {
    PresentedSecret::Token { id: token.id.clone(), secret: Bytes::copy_from_slice(secret) }
}

/// Runs a test in simulated time.
fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    LocalSet::new().block_on(&runtime.unwrap(), test);
}

#[test]
fn all_invalid_secrets_fail_with_the_same_error() {
    run(async {
        let (authenticator, valid, expired) = authenticator();
        let ann = authenticator.authenticate(by_token(&valid, valid.secret())).await.unwrap();
        assert_eq!((ann.user.as_str(), ann.id, ann.expires_at_ms), ("ann", valid.id.clone(), LATER_MS));
        let ann = authenticator.authenticate(by_password("ann", "gute Nacht")).await.unwrap();
        assert_eq!((ann.user.as_str(), ann.id.as_str()), ("ann", "password.ann"));
        assert!(ann.password.is_empty(), "the password hash is not returned");
        let password_as_token = PresentedSecret::Token { id: password_id("ann"), secret: Bytes::new() };
        let wrong = [
            by_token(&valid, expired.secret()),
            by_token(&valid, b""),
            by_token(&expired, expired.secret()),
            by_token(&UserToken::generate(&Secrets::System), valid.secret()),
            password_as_token,
            by_password("ann", "gute nacht"),
            by_password("ann", ""),
            by_password("bob", "gute Nacht"),
            by_password("nobody", ""),
            by_password("../ca", "gute Nacht"),
            by_password("ann", &"x".repeat(PRESENTED_MAX_BYTES + 1)),
        ];
        for (n, proof) in wrong.into_iter().enumerate() {
            assert_eq!(authenticator.authenticate(proof).await, Err(AuthError::Invalid), "{n}");
        }
    });
}

#[test]
fn a_password_is_normalized_before_it_is_checked() {
    run(async {
        let (authenticator, ..) = authenticator();
        assert!(authenticator.authenticate(by_password("ann", "\u{feff}gute\u{a0}Nacht \r\n")).await.is_ok());
    });
}

#[test]
fn concurrent_password_checks_are_bounded() {
    run(async {
        let (authenticator, valid, _) = authenticator();
        let attempts =
            join_all((0..20).map(|n| authenticator.authenticate(by_password("ann", &format!("guess {n}")))))
                .await;
        let busy = attempts.iter().filter(|result| **result == Err(AuthError::Busy)).count();
        assert_eq!(busy, 20 - CHECKS_MAX - WAITING_MAX);
        assert!(attempts.iter().all(Result::is_err));
        assert!(
            authenticator.authenticate(by_password("ann", "gute Nacht")).await.is_ok(),
            "the earlier checks have finished"
        );
        assert!(authenticator.authenticate(by_token(&valid, valid.secret())).await.is_ok());
    });
}

#[test]
fn many_connections_with_one_password_cost_one_check() {
    run(async {
        let (authenticator, ..) = authenticator();
        let attempts = |password: &'static str| {
            join_all((0..500).map(|_| authenticator.authenticate(by_password("ann", password))))
        };
        assert!(attempts("gute Nacht").await.iter().all(Result::is_ok));
        assert!(attempts("gute Nacht").await.iter().all(Result::is_ok), "the password is cached");
        let wrong = attempts("guten Morgen").await;
        assert!(wrong.iter().all(|result| *result == Err(AuthError::Invalid)));
        assert_eq!(authenticator.cache.lock().len(), 1, "a wrong password is not cached");
    });
}
