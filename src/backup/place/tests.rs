use std::path::Path;

use self::server::{KEY_ID, Mood, SECRET_KEY, Server};
use super::*;
use nodenomad_net::chance::Chance;
use nodenomad_net::exec::Gate;
use nodenomad_node::disk::sim::{Act, Loss, SimDisk};
use nodenomad_node::wall_clock::SimWall;

const INLINE: Exec = Exec::Inline { delay: Duration::from_millis(1), gate: None };
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

mod real;
mod server;

async fn names(place: &Place, folder: &str) -> Vec<String> {
    place.list(folder).await.unwrap().into_iter().map(|listed| listed.name).collect()
}

async fn is_absent(place: &Place, name: &str) {
    let error = place.get(name).await.unwrap_err();
    assert!(matches!(&error, PlaceError::Absent { name: told, .. } if told == name), "{error:?}");
}

/// What holds wherever files lie.
async fn keeps_files(place: &Place) {
    assert_eq!(names(place, "").await, [""; 0]);
    assert_eq!(names(place, "no/such").await, [""; 0]);
    place.remove("not-there").await.unwrap();
    place.remove("no/such/folder").await.unwrap();
    for name in ["b", "a/c", "a/B_1.x", "a-b/c", "a/d/e"] {
        place.put(name, Bytes::copy_from_slice(name.as_bytes())).await.unwrap();
    }
    place.put("empty", Bytes::new()).await.unwrap();
    assert_eq!(names(place, "").await, ["a-b/c", "a/B_1.x", "a/c", "a/d/e", "b", "empty"]);
    assert_eq!(names(place, "a").await, ["a/B_1.x", "a/c", "a/d/e"], "a folder is no beginning of a name");
    assert_eq!(names(place, "b").await, [""; 0], "a file is no folder");
    assert_eq!(place.folders("").await.unwrap(), ["a", "a-b"]);
    assert_eq!(place.folders("a").await.unwrap(), ["d"]);
    assert_eq!(place.folders("no/such").await.unwrap(), [""; 0]);
    assert_eq!(place.get("a/d/e").await.unwrap(), "a/d/e");
    assert_eq!(place.get("empty").await.unwrap(), "");

    let large: Bytes = (0..3 << 20).map(|n: u32| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    place.put("a/c", large.clone()).await.unwrap();
    assert!(place.get("a/c").await.unwrap() == large, "the new content takes the old one's place");
    assert_eq!(place.list("a").await.unwrap()[1].bytes, 3 << 20);

    for name in ["c", "a/c/x", "x/y"] {
        is_absent(place, name).await;
    }
    place.remove("a/c").await.unwrap();
    place.remove("a/c").await.unwrap();
    assert_eq!(names(place, "a").await, ["a/B_1.x", "a/d/e"]);
    for name in ["", "/a", "a/", "a//b", "../a", "a/./b", ".hidden", "a b", "ä", "a\\b", &"x".repeat(257)] {
        let error = place.put(name, Bytes::new()).await.unwrap_err();
        assert!(matches!(error, PlaceError::Invalid(_)), "{name}: {error:?}");
    }
    let longest = "x".repeat(200) + "/" + &"y".repeat(NAME_MAX_BYTES - 201);
    place.put(&longest, Bytes::from_static(b"z")).await.unwrap();
    assert_eq!(place.get(&longest).await.unwrap(), "z");
    place.remove(&longest).await.unwrap();
}

#[tokio::test]
async fn a_folder_keeps_files() {
    let home = tempfile::tempdir().unwrap();
    let root = home.path().join("made/with the first");
    let place = Place::open(root.to_str().unwrap(), Exec::Threads).unwrap();
    keeps_files(&place).await;
    is_absent(&place, "a").await;
    std::fs::write(root.join("a/my notes"), "").unwrap();
    assert_eq!(names(&place, "a").await, ["a/B_1.x", "a/d/e"], "what others put there is theirs");
    let address = format!("file://{}", root.display());
    assert_eq!(names(&Place::open(&address, Exec::Threads).unwrap(), "a").await, ["a/B_1.x", "a/d/e"]);
}

#[tokio::test(start_paused = true)]
async fn a_simulated_disk_keeps_files() {
    keeps_files(&Place::on_disk(Arc::new(SimDisk::new()), INLINE)).await;
}

#[tokio::test]
async fn many_write_in_a_folder_at_once() {
    let home = tempfile::tempdir().unwrap();
    let open = || Place::open(home.path().to_str().unwrap(), Exec::Threads).unwrap();
    let writers = (0..8).map(|n| {
        let place = open();
        async move {
            place.put(&format!("tiles/{n}"), Bytes::from(vec![n; 100_000])).await.unwrap();
            place.put("the-same", Bytes::from(vec![n; 100_000])).await.unwrap();
        }
    });
    futures_util::future::join_all(writers).await;
    assert_eq!(open().list("tiles").await.unwrap().len(), 8);
    let last = open().get("the-same").await.unwrap();
    assert!(last.len() == 100_000 && last.iter().all(|byte| *byte == last[0]), "one of them has won");
}

#[tokio::test]
async fn a_folder_says_why_it_cannot() {
    use std::os::unix::fs::PermissionsExt;
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("file");
    std::fs::write(&file, "x").unwrap();
    let place = Place::open(file.to_str().unwrap(), Exec::Threads).unwrap();
    let error = place.put("a", Bytes::new()).await.unwrap_err();
    assert!(matches!(error, PlaceError::Invalid(_)), "{error:?}");

    let place = Place::open(home.path().to_str().unwrap(), Exec::Threads).unwrap();
    place.put("b", Bytes::from_static(b"b")).await.unwrap();
    let mode = std::fs::metadata(home.path().join("b")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "it is for nobody else to read");
    let long = std::fs::File::create(home.path().join("long")).unwrap();
    long.set_len(FILE_MAX_BYTES as u64 + 1).unwrap();
    let error = place.get("long").await.unwrap_err();
    assert!(matches!(error, PlaceError::Invalid(_)), "{error:?}");
    let error = place.put("long", vec![0; FILE_MAX_BYTES + 1].into()).await.unwrap_err();
    assert!(matches!(error, PlaceError::Invalid(_)), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_full_or_broken_disk_is_told_and_nothing_stays_of_it() {
    let disk = SimDisk::new();
    let place = Place::on_disk(Arc::new(disk.clone()), INLINE);
    place.put("a", vec![1; 1000].into()).await.unwrap();
    disk.leave_free(1 << 20);
    let error = place.put("b", vec![2; 2 << 20].into()).await.unwrap_err();
    assert!(matches!(error, PlaceError::Full { .. }), "{error:?}");
    assert_eq!(disk.used_bytes(), 1000);
    for act in [Act::Write, Act::Sync] {
        disk.fail(act, 1);
        let error = place.put("a", vec![2; 1000].into()).await.unwrap_err();
        assert!(matches!(error, PlaceError::Unreachable { .. }), "{error:?}");
        assert_eq!(place.get("a").await.unwrap(), vec![1; 1000]);
        assert_eq!(disk.used_bytes(), 1000);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_power_cut_files_are_whole_or_absent() {
    let mut whole = 0;
    for seed in 0..200 {
        let (disk, chance) = (SimDisk::new(), Chance::from_seed(seed));
        let place = Place::on_disk(Arc::new(disk.clone()), INLINE);
        place.put("x/old", vec![1; 5000].into()).await.unwrap();
        place.put("x/gone", Bytes::new()).await.unwrap();
        place.remove("x/gone").await.unwrap();
        disk.stop_after(chance.between(0, 8) as u32);
        let done = place.put("x/new", vec![2; 2 << 20].into()).await.is_ok();
        let loss = if seed % 2 == 0 { Loss::Drawn } else { Loss::Torn };
        let disk = disk.power_cut_with(loss, &chance);

        let place = Place::on_disk(Arc::new(disk.clone()), INLINE);
        let there = names(&place, "").await;
        assert!(there == ["x/old"] && !done || there == ["x/new", "x/old"], "seed {seed}: {there:?}");
        assert_eq!(place.get("x/old").await.unwrap(), vec![1; 5000]);
        if there.len() == 2 {
            assert!(place.get("x/new").await.unwrap() == vec![2; 2 << 20], "seed {seed}: it is torn");
            whole += 1;
        }
    }
    assert!((20..180).contains(&whole), "{whole}");
}

#[tokio::test(start_paused = true)]
async fn what_somebody_writes_just_now_is_left_alone() {
    let disk = SimDisk::new();
    disk.set_clock(Arc::new(SimWall::new(1_000_000)));
    disk.open(Path::new(".unfinished/somebodys"), true).unwrap().write_at(0, b"x").unwrap();
    let place = Place::on_disk(Arc::new(disk.clone()), INLINE);
    tokio::time::advance(DAY - Duration::from_secs(60)).await;
    place.put("a", Bytes::new()).await.unwrap();
    assert_eq!(disk.list(Path::new(".unfinished")).unwrap(), ["somebodys"]);
    tokio::time::advance(Duration::from_secs(60)).await;
    place.put("a", Bytes::new()).await.unwrap();
    assert_eq!(disk.list(Path::new(".unfinished")).unwrap(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_hangs_is_not_waited_for_for_ever() {
    let gate = Gate::new();
    gate.close();
    let place =
        Place::on_disk(Arc::new(SimDisk::new()), Exec::Inline { delay: Duration::ZERO, gate: Some(gate) });
    let begin = tokio::time::Instant::now();
    let error = place.put("a", Bytes::new()).await.unwrap_err();
    assert!(matches!(error, PlaceError::Unreachable { .. }), "{error:?}");
    assert_eq!(begin.elapsed().as_secs(), WAIT_MAX.as_secs());
}

#[test]
fn only_so_many_files_are_listed() {
    let file = Listed { name: String::new(), bytes: 0, changed_at_ms: 0 };
    let mut found = vec![file.clone(); FILES_MAX - 1];
    assert!(add(&mut found, file.clone()).is_ok() && add(&mut found, file).is_err());
}

/// Of a server at this address.
fn environment(endpoint: &str, secret_key: &'static str) -> impl Fn(&str) -> Option<String> + use<> {
    let endpoint = endpoint.to_owned();
    move |name| match name {
        "AWS_ACCESS_KEY_ID" => Some(KEY_ID.to_owned()),
        "AWS_SECRET_ACCESS_KEY" => Some(secret_key.to_owned()),
        "AWS_ENDPOINT_URL" => Some(endpoint.clone()),
        _ => None,
    }
}

const IMPATIENCE: Patience = Patience {
    silence_max: Duration::from_secs(2),
    retry_within: Duration::from_millis(500),
    reach_within: Duration::from_millis(100),
    first_pause: Duration::from_millis(5),
};

fn open_at(server: &Server, address: &str, patience: Patience) -> Place {
    let variable = environment(&format!("http://{}", server.address), SECRET_KEY);
    Place::open_with(address, Exec::Threads, &variable, patience).unwrap()
}

#[tokio::test]
async fn a_bucket_keeps_files() {
    let server = Server::start().await;
    keeps_files(&open_at(&server, "s3://bucket/some/prefix", PATIENCE)).await;
    let whole = open_at(&server, "s3://bucket", PATIENCE);
    assert_eq!(names(&whole, "some/prefix/a").await, ["some/prefix/a/B_1.x", "some/prefix/a/d/e"]);
    assert_eq!(whole.list("some/prefix/b").await.unwrap(), []);
    let listed = &whole.list("").await.unwrap()[0];
    assert_eq!((listed.bytes, listed.changed_at_ms), (5, 1_798_138_800_500));
}

#[tokio::test]
async fn a_listing_that_cannot_be_completed_is_an_error_that_names_the_cause() {
    let server = Server::start().await;
    let place = open_at(&server, "s3://bucket/p", PATIENCE);
    let foreign = "<ListBucketResult><Contents><Key>p//note.txt</Key><Size>1</Size>\
                   <LastModified>2026-12-24T19:00:00.500Z</LastModified></Contents></ListBucketResult>";
    server.always(Some(Mood::Returns(foreign)));
    for error in [place.list("").await.unwrap_err(), place.folders("").await.unwrap_err()] {
        assert!(matches!(&error, PlaceError::Invalid(why) if why.contains("p//note.txt")), "{error:?}");
    }
    server
        .always(Some(Mood::Returns("<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>")));
    for error in [place.list("").await.unwrap_err(), place.folders("").await.unwrap_err()] {
        assert!(format!("{error:?}").contains("truncated a listing"), "{error:?}");
    }
}

#[tokio::test]
async fn what_may_pass_is_tried_again() {
    let server = Server::start().await;
    let patience =
        Patience { silence_max: Duration::from_millis(500), reach_within: Duration::ZERO, ..PATIENCE };
    let place = open_at(&server, "s3://bucket/x", patience);
    let content = Bytes::from(vec![7; 300_000]);
    for mood in [
        Mood::Says(500, "InternalError"),
        Mood::Says(503, "SlowDown"),
        Mood::Says(429, ""),
        Mood::Says(400, "RequestTimeout"),
        Mood::Slow(Duration::from_secs(3)),
        Mood::Hangs,
        Mood::Cuts,
    ] {
        // Twice in a row, or what is asked after a write would not meet it.
        let meet = || [mood; 2].map(|mood| server.once(mood));
        meet();
        place.put("a", content.clone()).await.unwrap_or_else(|error| panic!("{mood:?}: {error:?}"));
        meet();
        assert!(place.get("a").await.unwrap() == content, "{mood:?}");
        meet();
        assert_eq!(place.list("").await.unwrap().len(), 1, "{mood:?}");
        meet();
        place.remove("a").await.unwrap();
        assert_eq!(names(&place, "").await, [""; 0], "{mood:?}");
    }
}

fn kind(error: &PlaceError) -> &'static str {
    match error {
        PlaceError::Absent { .. } => "absent",
        PlaceError::Refused { .. } => "refused",
        PlaceError::Unreachable { .. } => "unreachable",
        PlaceError::Full { .. } => "full",
        PlaceError::Invalid(_) => "invalid",
    }
}

#[tokio::test]
async fn a_bucket_says_why_it_cannot_and_nothing_secret() {
    let server = Server::start().await;
    let place = open_at(&server, "s3://bucket/x", IMPATIENCE);
    let cases = [
        (Mood::Says(403, "AccessDenied"), "refused", false, "it answers 403 AccessDenied"),
        (Mood::Says(400, "ExpiredToken"), "refused", false, "it answers 400 ExpiredToken"),
        (Mood::Says(404, "NoSuchBucket"), "refused", false, "there is no such bucket"),
        (Mood::Says(400, "AuthorizationHeaderMalformed"), "refused", false, "the bucket lies in mars-1"),
        (Mood::Says(301, "PermanentRedirect"), "refused", false, "the bucket lies in mars-1"),
        (Mood::Says(403, "QuotaExceeded"), "full", false, "it answers 403 QuotaExceeded"),
        (Mood::Says(507, "XMinioStorageFull"), "full", true, "it answers 507 XMinioStorageFull"),
        (Mood::Says(500, "InternalError"), "unreachable", true, "it answers 500 InternalError"),
        (Mood::Slow(Duration::from_secs(5)), "unreachable", false, "no answer within 2 s"),
        (Mood::Cuts, "unreachable", true, ""),
    ];
    for (mood, expected, tries_again, text) in cases {
        server.always(Some(mood));
        server.requests();
        let (put, got, listed, removed) = tokio::join!(
            place.put("a", Bytes::from_static(b"b")),
            place.get("a"),
            place.list(""),
            place.remove("a")
        );
        let errors = [put.unwrap_err(), got.unwrap_err(), listed.unwrap_err(), removed.unwrap_err()];
        assert_eq!(server.requests() > errors.len(), tries_again, "{mood:?}");
        for error in errors {
            assert_eq!(kind(&error), expected, "{mood:?}: {error:?}");
            let reason = std::error::Error::source(&error).unwrap().to_string();
            assert!(reason.starts_with(text), "{mood:?}: {reason}");
            assert!(!format!("{error:?} {error} {reason}").contains("MARKED"), "{error:?}");
        }
    }
    server.always(Some(Mood::Halves));
    let error = place.put("a", Bytes::from_static(b"four")).await.unwrap_err();
    assert!(kind(&error) == "unreachable" && format!("{error:?}").contains("2 bytes of 4"), "{error:?}");
}

#[tokio::test]
async fn a_server_that_is_not_there_or_not_meant_is_told() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let closed = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    // However long one is waited for that was there before.
    let patience = Patience { retry_within: DAY, ..IMPATIENCE };
    let open = |variable: Environment| Place::open_with("s3://bucket", Exec::Threads, variable, patience);
    let error = open(&environment(&closed, SECRET_KEY)).unwrap().get("a").await.unwrap_err();
    assert!(
        matches!(&error, PlaceError::Unreachable { source, .. } if source.0.contains("refused") && source.0.contains("AWS_ENDPOINT_URL")),
        "{error:?}"
    );
    for endpoint in ["127.0.0.1:1", "ftp://x", "http://me:MARKED@x", "https://x?secret=MARKED"] {
        let error = open(&environment(endpoint, SECRET_KEY)).map(|_| ()).unwrap_err();
        assert!(matches!(error, PlaceError::Invalid(_)), "{endpoint}: {error:?}");
        assert!(!format!("{error:?} {error}").contains("MARKED"), "{error:?}");
    }
    let error = open(&|_| None).map(|_| ()).unwrap_err();
    assert!(matches!(error, PlaceError::Refused { .. }), "{error:?}");
}

#[tokio::test]
async fn a_server_that_nobody_vouches_for_is_refused_at_once() {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = identity.signing_key.serialize_der().try_into().unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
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
        panic!("it is asked twice");
    };
    let variable = environment(&endpoint, SECRET_KEY);
    let place = Place::open_with("s3://bucket", Exec::Threads, &variable, PATIENCE).unwrap();
    let error = tokio::select! {
        biased;
        () = serving => unreachable!(),
        got = place.get("a") => got.unwrap_err(),
    };
    let PlaceError::Refused { source, .. } = &error else { panic!("{error:?}") };
    assert!(source.0.starts_with("its certificate is not trusted: "), "{source}");
}
