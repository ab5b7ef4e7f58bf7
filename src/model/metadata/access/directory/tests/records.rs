//! Tests of the records that the directory holds, and of what it reports about them.

use super::*;

fn enforcement(enforced: bool) -> (SystemKey, Vec<u8>) {
    (SystemKey::Access, AccessRecord { enforced }.encode_to_vec())
}

fn credential(record: &CredentialRecord) -> (SystemKey, Vec<u8>) {
    (SystemKey::Credential(record.id.clone()), record.encode_to_vec())
}

#[test]
fn permissions_are_enforced_only_while_the_access_record_says_so() {
    assert!(!Directory::default().is_enforced());
    assert!(!directory(&[enforcement(false)]).is_enforced());
    let mut directory = directory(&[enforcement(true)]);
    assert!(directory.is_enforced());
    directory.set(&SystemKey::Access, None).unwrap();
    assert!(!directory.is_enforced());
}

/// A node rebuilds its set of trusted keys when the directory is no longer the same.
#[test]
fn copy_is_the_same_until_any_access_record_changes() {
    let original = directory(&[user("ann", &["reader"])]);
    for (name, value) in [enforcement(true), user("bob", &[]), role("app", &["read"]), key("ann", b"k1")] {
        let mut copy = original.clone();
        copy.set(&SystemKey::ClusterId, Some(b"c")).unwrap();
        assert!(copy.is_same(&original));
        copy.set(&name, Some(&value)).unwrap();
        assert!(!copy.is_same(&original), "{name:?}");
    }
}

#[test]
fn denial_names_the_roles_or_says_that_there_are_none() {
    let directory = directory(&[user("ann", &["reader", "monitor"]), user("bob", &[])]);
    for (name, sentence) in [
        ("ann", "ann may not write x: no rule in the roles reader, monitor allows it"),
        ("bob", "bob may not write x: the user has no roles"),
    ] {
        assert_eq!(directory.explain(name, Verb::Write, b"x"), Ok((false, sentence.to_owned())));
    }
}

#[test]
fn key_record_identifies_its_user_or_node() {
    for owner in [CredentialOwner::User("ann"), CredentialOwner::Node(NodeId(4))] {
        let record = key_record(owner, &[7; 32], 10, 20);
        assert_eq!((record.created_at_ms, record.expires_at_ms), (10, 20));
        let directory = directory(&[credential(&record)]);
        assert_eq!(directory.owner_of_key(&[7; 32]), Some(owner));
    }
}

/// The IDs are part of stored keys, so a change would make existing credentials unusable.
#[test]
fn credential_ids_keep_their_stored_form() {
    assert_eq!(password_id("ann"), "password.ann");
    assert_eq!(key_id(&[0xab; 32]), "ab".repeat(16));
}

#[test]
fn redaction_removes_the_secrets_and_nothing_else() {
    let visible = CredentialRecord {
        id: password_id("ann"),
        user: "ann".to_owned(),
        expires_at_ms: 20,
        ..CredentialRecord::default()
    };
    let (hash, password) = (Bytes::from_static(b"key hash"), "password hash".to_owned());
    assert_eq!(redact(&CredentialRecord { hash, password, ..visible.clone() }), visible);
}

#[test]
fn first_user_has_every_permission() {
    let record = first_user(10);
    assert_eq!((record.name.as_str(), record.created_at_ms), (ADMIN, 10));
    let directory = directory(&[(SystemKey::User(record.name.clone()), record.encode_to_vec())]);
    for verb in Verb::ALL {
        assert!(directory.explain(ADMIN, verb, b"").unwrap().0, "{verb}");
    }
}

#[test]
fn changing_a_role_changes_the_permissions_of_its_users_at_once() {
    let mut directory = directory(&[role("app", &["read"]), user("ann", &["app"])]);
    assert!(!directory.user("ann").unwrap().rights.allows(Verb::Monitor));
    let (name, value) = role("app", &["monitor"]);
    directory.set(&name, Some(&value)).unwrap();
    assert!(directory.user("ann").unwrap().rights.allows(Verb::Monitor));
    directory.set(&name, None).unwrap();
    assert!(!directory.user("ann").unwrap().rights.allows(Verb::Monitor));
}
