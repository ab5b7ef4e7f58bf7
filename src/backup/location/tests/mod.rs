use std::path::Path;

use nodenomad_machine::disk::sim::{DiskOp, PowerLoss, SimDisk};
use nodenomad_machine::wall_clock::SimWallClock;
use nodenomad_net::exec::Gate;
use nodenomad_net::rng::Rng;

use self::server::{Fault, KEY_ID, MockS3Server, SECRET_KEY};
use super::*;

const INLINE: Exec = Exec::Inline { delay: Duration::from_millis(1), gate: None };
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

mod real;
mod server;

async fn names(location: &Location, folder: &str) -> Vec<String> {
    location.list(folder).await.unwrap().into_iter().map(|listed| listed.name).collect()
}

async fn assert_not_found(location: &Location, name: &str) {
    let error = location.get(name).await.unwrap_err();
    assert!(
        matches!(&error, LocationError::NotFound { name: reported, .. } if reported == name),
        "{error:?}"
    );
}

/// Checks the behavior that every backend must have.
async fn check_backend(location: &Location) {
    assert_eq!(names(location, "").await, [""; 0]);
    assert_eq!(names(location, "no/such").await, [""; 0]);
    location.remove("not-there").await.unwrap();
    location.remove("no/such/folder").await.unwrap();
    for name in ["b", "a/c", "a/B_1.x", "a-b/c", "a/d/e"] {
        location.put(name, Bytes::copy_from_slice(name.as_bytes())).await.unwrap();
    }
    location.put("empty", Bytes::new()).await.unwrap();
    assert_eq!(names(location, "").await, ["a-b/c", "a/B_1.x", "a/c", "a/d/e", "b", "empty"]);
    assert_eq!(
        names(location, "a").await,
        ["a/B_1.x", "a/c", "a/d/e"],
        "a folder name is not a plain prefix"
    );
    assert_eq!(names(location, "b").await, [""; 0], "a file is not a folder");
    assert_eq!(location.folders("").await.unwrap(), ["a", "a-b"]);
    assert_eq!(location.folders("a").await.unwrap(), ["d"]);
    assert_eq!(location.folders("no/such").await.unwrap(), [""; 0]);
    assert_eq!(location.get("a/d/e").await.unwrap(), "a/d/e");
    assert_eq!(location.get("empty").await.unwrap(), "");

    let large: Bytes = (0..3 << 20).map(|n: u32| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    location.put("a/c", large.clone()).await.unwrap();
    assert!(location.get("a/c").await.unwrap() == large, "the new content replaces the old content");
    assert_eq!(location.list("a").await.unwrap()[1].bytes, 3 << 20);

    for name in ["c", "a/c/x", "x/y"] {
        assert_not_found(location, name).await;
    }
    location.remove("a/c").await.unwrap();
    location.remove("a/c").await.unwrap();
    assert_eq!(names(location, "a").await, ["a/B_1.x", "a/d/e"]);
    for name in ["", "/a", "a/", "a//b", "../a", "a/./b", ".hidden", "a b", "ä", "a\\b", &"x".repeat(257)] {
        let error = location.put(name, Bytes::new()).await.unwrap_err();
        assert!(matches!(error, LocationError::Invalid(_)), "{name}: {error:?}");
    }
    let longest = "x".repeat(200) + "/" + &"y".repeat(NAME_MAX_BYTES - 201);
    location.put(&longest, Bytes::from_static(b"z")).await.unwrap();
    assert_eq!(location.get(&longest).await.unwrap(), "z");
    location.remove(&longest).await.unwrap();
}

#[tokio::test]
async fn folder_stores_files() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("made/with the first");
    let location = Location::open(root.to_str().unwrap(), Exec::Threads).unwrap();
    check_backend(&location).await;
    assert_not_found(&location, "a").await;
    std::fs::write(root.join("a/my notes"), "").unwrap();
    assert_eq!(names(&location, "a").await, ["a/B_1.x", "a/d/e"], "files of other programs are not listed");
    let address = format!("file://{}", root.display());
    assert_eq!(names(&Location::open(&address, Exec::Threads).unwrap(), "a").await, ["a/B_1.x", "a/d/e"]);
}

#[tokio::test(start_paused = true)]
async fn simulated_disk_stores_files() {
    check_backend(&Location::on_disk(Arc::new(SimDisk::new()), INLINE)).await;
}

#[tokio::test]
async fn folder_supports_concurrent_writers() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Location::open(dir.path().to_str().unwrap(), Exec::Threads).unwrap();
    let writers = (0..8).map(|n| {
        let location = open();
        async move {
            location.put(&format!("tiles/{n}"), Bytes::from(vec![n; 100_000])).await.unwrap();
            location.put("the-same", Bytes::from(vec![n; 100_000])).await.unwrap();
        }
    });
    futures_util::future::join_all(writers).await;
    assert_eq!(open().list("tiles").await.unwrap().len(), 8);
    let last = open().get("the-same").await.unwrap();
    assert!(last.len() == 100_000 && last.iter().all(|byte| *byte == last[0]), "exactly one writer wins");
}

#[tokio::test]
async fn folder_rejects_invalid_paths_and_oversized_files() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "x").unwrap();
    let location = Location::open(file.to_str().unwrap(), Exec::Threads).unwrap();
    let error = location.put("a", Bytes::new()).await.unwrap_err();
    assert!(matches!(error, LocationError::Invalid(_)), "{error:?}");

    let location = Location::open(dir.path().to_str().unwrap(), Exec::Threads).unwrap();
    location.put("b", Bytes::from_static(b"b")).await.unwrap();
    let mode = std::fs::metadata(dir.path().join("b")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "only the owner can read the file");
    let long = std::fs::File::create(dir.path().join("long")).unwrap();
    long.set_len(FILE_MAX_BYTES as u64 + 1).unwrap();
    let error = location.get("long").await.unwrap_err();
    assert!(matches!(error, LocationError::Invalid(_)), "{error:?}");
    let error = location.put("long", vec![0; FILE_MAX_BYTES + 1].into()).await.unwrap_err();
    assert!(matches!(error, LocationError::Invalid(_)), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn disk_errors_are_reported_and_leave_no_files() {
    let disk = SimDisk::new();
    let location = Location::on_disk(Arc::new(disk.clone()), INLINE);
    location.put("a", vec![1; 1000].into()).await.unwrap();
    disk.leave_free(1 << 20);
    let error = location.put("b", vec![2; 2 << 20].into()).await.unwrap_err();
    assert!(matches!(error, LocationError::Full { .. }), "{error:?}");
    assert_eq!(disk.used_bytes(), 1000);
    for act in [DiskOp::Write, DiskOp::Sync] {
        disk.fail(act, 1);
        let error = location.put("a", vec![2; 1000].into()).await.unwrap_err();
        assert!(matches!(error, LocationError::Unreachable { .. }), "{error:?}");
        assert_eq!(location.get("a").await.unwrap(), vec![1; 1000]);
        assert_eq!(disk.used_bytes(), 1000);
    }
}

#[tokio::test(start_paused = true)]
async fn files_are_complete_or_absent_after_power_failure() {
    let mut complete = 0;
    for seed in 0..200 {
        let (disk, rng) = (SimDisk::new(), Rng::from_seed(seed));
        let location = Location::on_disk(Arc::new(disk.clone()), INLINE);
        location.put("x/old", vec![1; 5000].into()).await.unwrap();
        location.put("x/gone", Bytes::new()).await.unwrap();
        location.remove("x/gone").await.unwrap();
        disk.stop_after(rng.between(0, 8) as u32);
        let done = location.put("x/new", vec![2; 2 << 20].into()).await.is_ok();
        let loss = if seed % 2 == 0 { PowerLoss::Random } else { PowerLoss::Torn };
        let disk = disk.power_cut_with(loss, &rng);

        let location = Location::on_disk(Arc::new(disk.clone()), INLINE);
        let listed_names = names(&location, "").await;
        assert!(
            listed_names == ["x/old"] && !done || listed_names == ["x/new", "x/old"],
            "seed {seed}: {listed_names:?}"
        );
        assert_eq!(location.get("x/old").await.unwrap(), vec![1; 5000]);
        if listed_names.len() == 2 {
            assert!(
                location.get("x/new").await.unwrap() == vec![2; 2 << 20],
                "seed {seed}: the file is torn"
            );
            complete += 1;
        }
    }
    assert!((20..180).contains(&complete), "{complete}");
}

#[tokio::test(start_paused = true)]
async fn temporary_files_are_removed_only_after_a_day() {
    let disk = SimDisk::new();
    disk.set_clock(Arc::new(SimWallClock::new(1_000_000)));
    disk.open(Path::new(".unfinished/somebodys"), true).unwrap().write_at(0, b"x").unwrap();
    let location = Location::on_disk(Arc::new(disk.clone()), INLINE);
    tokio::time::advance(DAY - Duration::from_secs(60)).await;
    location.put("a", Bytes::new()).await.unwrap();
    assert_eq!(disk.list(Path::new(".unfinished")).unwrap(), ["somebodys"]);
    tokio::time::advance(Duration::from_secs(60)).await;
    location.put("a", Bytes::new()).await.unwrap();
    assert_eq!(disk.list(Path::new(".unfinished")).unwrap(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn write_to_hung_disk_times_out() {
    let gate = Gate::new();
    gate.close();
    let location =
        Location::on_disk(Arc::new(SimDisk::new()), Exec::Inline { delay: Duration::ZERO, gate: Some(gate) });
    let begin = tokio::time::Instant::now();
    let error = location.put("a", Bytes::new()).await.unwrap_err();
    assert!(matches!(error, LocationError::Unreachable { .. }), "{error:?}");
    assert_eq!(begin.elapsed().as_secs(), OPERATION_TIMEOUT.as_secs());
}

#[test]
fn listing_size_is_limited() {
    let file = FileInfo { name: String::new(), bytes: 0, changed_at_ms: 0 };
    let mut found = vec![file.clone(); FILES_MAX - 1];
    assert!(push_file(&mut found, file.clone()).is_ok() && push_file(&mut found, file).is_err());
}

/// The environment variables for a server at this endpoint.
fn environment(endpoint: &str, secret_key: &'static str) -> impl Fn(&str) -> Option<String> + use<> {
    let endpoint = endpoint.to_owned();
    move |name| match name {
        "AWS_ACCESS_KEY_ID" => Some(KEY_ID.to_owned()),
        "AWS_SECRET_ACCESS_KEY" => Some(secret_key.to_owned()),
        "AWS_ENDPOINT_URL" => Some(endpoint.clone()),
        _ => None,
    }
}

const SHORT_TIMEOUTS: Timeouts = Timeouts {
    idle_timeout: Duration::from_secs(2),
    retry_for: Duration::from_millis(500),
    first_contact_timeout: Duration::from_millis(100),
    initial_backoff: Duration::from_millis(5),
};

fn open_at(server: &MockS3Server, address: &str, timeouts: Timeouts) -> Location {
    let env = environment(&format!("http://{}", server.address), SECRET_KEY);
    Location::open_with(address, Exec::Threads, &env, timeouts).unwrap()
}

#[tokio::test]
async fn bucket_stores_files() {
    let server = MockS3Server::start().await;
    check_backend(&open_at(&server, "s3://bucket/some/prefix", DEFAULT_TIMEOUTS)).await;
    let root = open_at(&server, "s3://bucket", DEFAULT_TIMEOUTS);
    assert_eq!(names(&root, "some/prefix/a").await, ["some/prefix/a/B_1.x", "some/prefix/a/d/e"]);
    assert_eq!(root.list("some/prefix/b").await.unwrap(), []);
    let listed = &root.list("").await.unwrap()[0];
    assert_eq!((listed.bytes, listed.changed_at_ms), (5, 1_798_138_800_500));
}

#[tokio::test]
async fn a_listing_that_cannot_be_completed_is_an_error_that_names_the_cause() {
    let server = MockS3Server::start().await;
    let location = open_at(&server, "s3://bucket/p", DEFAULT_TIMEOUTS);
    let foreign = "<ListBucketResult><Contents><Key>p//note.txt</Key><Size>1</Size>\
                   <LastModified>2026-12-24T19:00:00.500Z</LastModified></Contents></ListBucketResult>";
    server.always(Some(Fault::Returns(foreign)));
    for error in [location.list("").await.unwrap_err(), location.folders("").await.unwrap_err()] {
        assert!(matches!(&error, LocationError::Invalid(why) if why.contains("p//note.txt")), "{error:?}");
    }
    server
        .always(Some(Fault::Returns("<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>")));
    for error in [location.list("").await.unwrap_err(), location.folders("").await.unwrap_err()] {
        assert!(format!("{error:?}").contains("truncated a listing"), "{error:?}");
    }
}

#[tokio::test]
async fn transient_errors_are_retried() {
    let faults = [
        Fault::ErrorResponse(500, "InternalError"),
        Fault::ErrorResponse(503, "SlowDown"),
        Fault::ErrorResponse(429, ""),
        Fault::ErrorResponse(400, "RequestTimeout"),
        Fault::Slow(Duration::from_secs(3)),
        Fault::Disconnect,
        Fault::TruncateResponse,
    ];
    // Each case mostly waits for its backoff.
    futures_util::future::join_all(faults.map(assert_is_retried)).await;
}

async fn assert_is_retried(fault: Fault) {
    let server = MockS3Server::start().await;
    let timeouts = Timeouts {
        idle_timeout: Duration::from_millis(500),
        first_contact_timeout: Duration::ZERO,
        ..DEFAULT_TIMEOUTS
    };
    let location = open_at(&server, "s3://bucket/x", timeouts);
    let content = Bytes::from(vec![7; 300_000]);
    // An error response proves that the server exists, which ends `first_contact_timeout`.
    server.once(Fault::ErrorResponse(500, "InternalError"));
    location.list("").await.unwrap();
    // Inject the fault twice, so that it also affects the request that follows a write.
    let inject = || [fault; 2].map(|fault| server.once(fault));
    inject();
    location.put("a", content.clone()).await.unwrap_or_else(|error| panic!("{fault:?}: {error:?}"));
    inject();
    assert!(location.get("a").await.unwrap() == content, "{fault:?}");
    inject();
    assert_eq!(location.list("").await.unwrap().len(), 1, "{fault:?}");
    inject();
    location.remove("a").await.unwrap();
    assert_eq!(names(&location, "").await, [""; 0], "{fault:?}");
}

fn kind(error: &LocationError) -> &'static str {
    match error {
        LocationError::NotFound { .. } => "absent",
        LocationError::Refused { .. } => "refused",
        LocationError::Unreachable { .. } => "unreachable",
        LocationError::Full { .. } => "full",
        LocationError::Invalid(_) => "invalid",
    }
}

#[tokio::test]
async fn bucket_errors_name_the_cause_without_secrets() {
    let server = MockS3Server::start().await;
    let location = open_at(&server, "s3://bucket/x", SHORT_TIMEOUTS);
    let cases = [
        (Fault::ErrorResponse(403, "AccessDenied"), "refused", false, "the server returned 403 AccessDenied"),
        (Fault::ErrorResponse(400, "ExpiredToken"), "refused", false, "the server returned 400 ExpiredToken"),
        (Fault::ErrorResponse(404, "NoSuchBucket"), "refused", false, "the bucket does not exist"),
        (
            Fault::ErrorResponse(400, "AuthorizationHeaderMalformed"),
            "refused",
            false,
            "the bucket is in mars-1",
        ),
        (Fault::ErrorResponse(301, "PermanentRedirect"), "refused", false, "the bucket is in mars-1"),
        (Fault::ErrorResponse(403, "QuotaExceeded"), "full", false, "the server returned 403 QuotaExceeded"),
        (
            Fault::ErrorResponse(507, "XMinioStorageFull"),
            "full",
            true,
            "the server returned 507 XMinioStorageFull",
        ),
        (
            Fault::ErrorResponse(500, "InternalError"),
            "unreachable",
            true,
            "the server returned 500 InternalError",
        ),
        (Fault::Slow(Duration::from_secs(5)), "unreachable", false, "no response within 2 s"),
        (Fault::TruncateResponse, "unreachable", true, ""),
    ];
    for (fault, expected, is_retried, text) in cases {
        server.always(Some(fault));
        server.requests();
        let (put, got, listed, removed) = tokio::join!(
            location.put("a", Bytes::from_static(b"b")),
            location.get("a"),
            location.list(""),
            location.remove("a")
        );
        let errors = [put.unwrap_err(), got.unwrap_err(), listed.unwrap_err(), removed.unwrap_err()];
        assert_eq!(server.requests() > errors.len(), is_retried, "{fault:?}");
        for error in errors {
            assert_eq!(kind(&error), expected, "{fault:?}: {error:?}");
            let reason = std::error::Error::source(&error).unwrap().to_string();
            assert!(reason.starts_with(text), "{fault:?}: {reason}");
            assert!(!format!("{error:?} {error} {reason}").contains("MARKED"), "{error:?}");
        }
    }
    server.always(Some(Fault::TruncateUpload));
    let error = location.put("a", Bytes::from_static(b"four")).await.unwrap_err();
    assert!(kind(&error) == "unreachable" && format!("{error:?}").contains("2 bytes of 4"), "{error:?}");
}

#[tokio::test]
async fn unreachable_or_invalid_endpoint_is_reported() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let closed = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    // The long retry limit applies only to a server that has responded before.
    let timeouts = Timeouts { retry_for: DAY, ..SHORT_TIMEOUTS };
    let open = |env: Environment| Location::open_with("s3://bucket", Exec::Threads, env, timeouts);
    let error = open(&environment(&closed, SECRET_KEY)).unwrap().get("a").await.unwrap_err();
    assert!(
        matches!(&error, LocationError::Unreachable { source, .. } if source.0.contains("refused") && source.0.contains("AWS_ENDPOINT_URL")),
        "{error:?}"
    );
    for endpoint in ["127.0.0.1:1", "ftp://x", "http://me:MARKED@x", "https://x?secret=MARKED"] {
        let error = open(&environment(endpoint, SECRET_KEY)).map(|_| ()).unwrap_err();
        assert!(matches!(error, LocationError::Invalid(_)), "{endpoint}: {error:?}");
        assert!(!format!("{error:?} {error}").contains("MARKED"), "{error:?}");
    }
    let error = open(&|_| None).map(|_| ()).unwrap_err();
    assert!(matches!(error, LocationError::Refused { .. }), "{error:?}");
}

#[tokio::test]
async fn variables_are_trimmed_or_named() {
    let server = MockS3Server::start().await;
    let endpoint = format!("http://{}", server.address);
    let valid = environment(&endpoint, SECRET_KEY);
    let open = |changed: &str, suffix: &str| {
        let env = |name: &str| match name == changed {
            true => Some(valid(name).unwrap_or("word".to_owned()) + suffix),
            false => valid(name),
        };
        Location::open_with("s3://bucket", Exec::Threads, &env, SHORT_TIMEOUTS)
    };
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_ENDPOINT_URL"] {
        for suffix in ["\n", " ", "\r\n"] {
            open(name, suffix).unwrap().put("a", Bytes::new()).await.unwrap();
        }
        let error = open(name, "\nMARKED").map(drop).unwrap_err().to_string();
        assert!(error.starts_with(name) && !error.contains("MARKED"), "{error}");
    }
}

#[tokio::test]
async fn invalid_replies_of_a_credential_service_are_errors() {
    const BROKEN_KEY: &str = r#"{"AccessKeyId": "MARKED\n", "SecretAccessKey": "s", "Token": "t",
        "Expiration": "2100-01-01T00:00:00Z"}"#;
    let (bucket, issuer) = (MockS3Server::start().await, MockS3Server::start().await);
    let env = |name: &str| match name {
        "AWS_ENDPOINT_URL" => Some(format!("http://{}", bucket.address)),
        "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Some(format!("http://{}", issuer.address)),
        "NODENOMAD_S3_CREDENTIALS" => Some("instance".to_owned()),
        _ => None,
    };
    issuer.always(Some(Fault::ErrorResponse(404, "")));
    for responses in [&["t", BROKEN_KEY][..], &["t", "name", BROKEN_KEY]] {
        responses.iter().copied().for_each(|body| issuer.once(Fault::Returns(body)));
        let location = Location::open_with("s3://bucket", Exec::Threads, &env, SHORT_TIMEOUTS).unwrap();
        let error = location.list("").await.unwrap_err();
        assert!(kind(&error) == "refused" && !format!("{error:?}").contains("MARKED"), "{error:?}");
        assert_eq!((issuer.requests(), bucket.requests()), (responses.len(), 0));
    }
}

#[tokio::test]
async fn untrusted_certificate_fails_without_retry() {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = identity.signing_key.serialize_der().try_into().unwrap();
    let provider = nodenomad_net::tls::provider();
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config =
        config.unwrap().with_no_client_auth().with_single_cert(vec![identity.cert.into()], key).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("https://{}", listener.local_addr().unwrap());
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let serving = async {
        let (stream, _) = listener.accept().await.unwrap();
        assert!(acceptor.accept(stream).await.is_err());
        listener.accept().await.unwrap();
        panic!("the request was retried");
    };
    let env = environment(&endpoint, SECRET_KEY);
    let location = Location::open_with("s3://bucket", Exec::Threads, &env, DEFAULT_TIMEOUTS).unwrap();
    let error = tokio::select! {
        biased;
        () = serving => unreachable!(),
        got = location.get("a") => got.unwrap_err(),
    };
    let LocationError::Refused { source, .. } = &error else { panic!("{error:?}") };
    assert!(source.0.starts_with("the server's certificate is not trusted: "), "{source}");
}

#[tokio::test]
async fn role_credentials_come_only_from_the_requested_source() {
    const JSON: &str = r#"{"AccessKeyId": "MARKED-KEY-ID", "SecretAccessKey": "s", "Token": "t",
        "Expiration": "2100-01-01T00:00:00Z"}"#;
    const XML: &str = "<R><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>MARKED-KEY-ID</AccessKeyId>\
        <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>\
        <Expiration>2100-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult></R>";
    let bucket = MockS3Server::start().await;
    let issuer = MockS3Server::start().await;
    issuer.always(Some(Fault::ErrorResponse(404, "")));
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(token.path(), "MARKED-TOKEN").unwrap();
    let open = |source: &str, unset: &str| {
        let env = |name: &str| match name {
            "AWS_ENDPOINT_URL" => Some(format!("http://{}", bucket.address)),
            "AWS_EC2_METADATA_SERVICE_ENDPOINT"
            | "AWS_ENDPOINT_URL_STS"
            | "AWS_CONTAINER_CREDENTIALS_FULL_URI" => Some(format!("http://{}/role", issuer.address)),
            _ if name == unset => None,
            "NODENOMAD_S3_CREDENTIALS" | "AWS_ROLE_ARN" => Some(source.to_owned()),
            _ => name.ends_with("_TOKEN_FILE").then(|| token.path().display().to_string()),
        };
        Location::open_with("s3://bucket", Exec::Threads, &env, DEFAULT_TIMEOUTS)
    };
    assert!(open("instance", "NODENOMAD_S3_CREDENTIALS").is_err() && open("any", "").is_err());
    assert!(open("web-identity", "AWS_ROLE_ARN").is_err());
    for (source, responses) in
        [("instance", vec!["t", "name", JSON]), ("web-identity", vec![XML]), ("pod-identity", vec![JSON])]
    {
        let location = open(source, "").unwrap();
        let error = location.get("a").await.unwrap_err();
        assert!(kind(&error) == "refused" && !format!("{error:?}").contains("MARKED"), "{error:?}");
        responses.iter().copied().for_each(|body| issuer.once(Fault::Returns(body)));
        location.put("a", Bytes::new()).await.unwrap();
        assert_eq!(issuer.requests(), 1 + responses.len(), "{source}: the credentials are cached");
    }
}

#[tokio::test]
async fn new_files_belong_to_the_owner_of_the_folder() {
    use std::os::unix::fs::{MetadataExt, chown};
    let dir = tempfile::tempdir().unwrap();
    // Only root can give the folder away.
    _ = chown(dir.path(), Some(1234), None);
    let location = Location::open(dir.path().to_str().unwrap(), Exec::Threads).unwrap();
    location.put("a/b/c", Bytes::new()).await.unwrap();
    let owner = |name: &str| dir.path().join(name).metadata().unwrap().uid();
    assert_eq!([".unfinished", "a", "a/b", "a/b/c"].map(owner), [owner(""); 4]);
}
