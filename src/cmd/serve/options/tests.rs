//! Tests of option precedence and validation.

use clap::Parser;

use super::*;
use crate::output::exit::Exit;

#[derive(Parser)]
struct TestCli {
    #[command(flatten)]
    serve: Serve,
}

fn resolve(args: &str, file: &str) -> Result<ServeConfig, Failure> {
    let cli =
        TestCli::try_parse_from(std::iter::once("x").chain(args.split_whitespace())).expect("valid flags");
    cli.serve.merge_with(toml::from_str(file).expect("a valid file"))
}

#[test]
fn defaults() {
    let config = resolve("--data /d", "").unwrap();
    assert_eq!(config.start_mode, StartMode::Resume);
    assert_eq!((config.listen, config.http), (LISTEN_DEFAULT, LISTEN_DEFAULT));
    assert_eq!(
        (config.weight, config.log_level.as_str(), config.log_format),
        (None, "info", LogFormat::Human)
    );
}

#[test]
fn redis_cluster_mode_is_enabled_by_the_flag_or_the_file() {
    let is_enabled = |flags, file| resolve(flags, file).unwrap().redis_cluster;
    assert!(!is_enabled("--data /d --redis 127.0.0.1:7379", ""));
    assert!(is_enabled("--data /d --redis 127.0.0.1:7379 --redis-cluster", ""));
    assert!(is_enabled("--data /d --redis 127.0.0.1:7379", "redis-cluster = true"));
}

#[test]
fn flags_override_the_file() {
    let file = r#"
        data = "/file"
        listen = "127.0.0.1:1"
        zone = "file"
        weight = 7
        split-at = ["m"]
        bootstrap = true
        log-format = "json"
    "#;
    let config = resolve("--data /flag --zone flag --split-at a,b", file).unwrap();
    assert_eq!((config.data.to_str(), config.zone.as_str()), (Some("/flag"), "flag"));
    assert_eq!((config.weight, config.log_format), (Some(7), LogFormat::Json));
    assert_eq!((config.listen.port(), config.http.port()), (1, 1), "http follows listen");
    assert_eq!(config.split_at, [b"a".to_vec(), b"b".to_vec()]);
    assert_eq!(config.start_mode, StartMode::Bootstrap);
}

#[test]
fn start_mode_comes_from_a_single_source() {
    let file = "data = '/d'\nbootstrap = true\ntoken = 'T'";
    let config = resolve("--join a:1,b:2", file).unwrap();
    let members = vec!["a:1".to_owned(), "b:2".to_owned()];
    assert_eq!(config.start_mode, StartMode::Join { members, token: "T".into() });
}

#[test]
fn peers_come_from_flags_or_the_file() {
    let file =
        "data = '/d'\npeers = ['b:1', 'a:1', 'b:1']\nsecret-file = '/s'\nsingle-node = true\ncluster = 'c'";
    let config = resolve("", file).unwrap();
    let founders = vec!["a:1".to_owned(), "b:1".to_owned()];
    let peers = PeerConfig {
        founders,
        command: None,
        secret_file: "/s".into(),
        single_node: true,
        cluster_id: Some("c".into()),
    };
    assert_eq!(config.start_mode, StartMode::Peers(peers));
    assert!(config.listen.ip().is_unspecified(), "the other machines must reach this one");
    assert_eq!(resolve("--peers localhost:1,127.0.0.1:2", file).unwrap().listen, LISTEN_DEFAULT);
    assert_eq!(resolve("--bootstrap --cluster=", file).unwrap().start_mode, StartMode::Bootstrap);
}

#[test]
fn peers_lan_works_with_a_token_or_a_secret() {
    let lan = |flags: &str| resolve(&format!("--data /d --peers lan {flags}"), "").unwrap();
    assert!(lan("").lan && lan("").listen.ip().is_unspecified());
    assert_eq!(lan("").start_mode, StartMode::Resume);
    assert_eq!(lan("--bootstrap").start_mode, StartMode::Bootstrap);
    assert_eq!(lan("--token T").start_mode, StartMode::Join { members: Vec::new(), token: "T".into() });
    let (joins, founds) = (lan("--secret-file /s"), lan("--secret-file /s --bootstrap"));
    assert!(matches!(&joins.start_mode, StartMode::Peers(peers) if peers.founders.is_empty()));
    assert!(joins.start_mode == founds.start_mode && founds.new_cluster && !joins.new_cluster);
}

#[test]
fn peers_can_be_a_command() {
    let peers = |flags: &str, file: &str| {
        let config = resolve(&format!("--data /d --secret-file /s {flags}"), file).unwrap();
        let StartMode::Peers(peers) = config.start_mode else { panic!("{flags}: not --peers") };
        assert_eq!(config.listen.to_string(), "[::]:7300");
        (peers.command, peers.founders.len(), config.new_cluster)
    };
    let command = Some("a,,b".to_owned());
    let file = "peers = ['exec: a,,b']";
    assert_eq!(peers("--peers exec:a,,b", ""), (command.clone(), 0, false));
    assert_eq!(peers("--peers exec:a,,b --bootstrap", ""), (command.clone(), 0, true));
    assert_eq!(peers("", file), (command.clone(), 0, false));
    assert_eq!(peers("--bootstrap", file), (command, 0, true));
    assert_eq!(peers("--peers exec:7300,b:7300,", file), (None, 2, false), "a host can be named exec");
}

#[test]
fn list_of_founders_is_bounded() {
    use nodenomad_model::schedule::formation::decision::FOUNDERS_MAX;
    let with = |count: usize| {
        let names: Vec<String> = (0..count).map(|n| format!("n{n}:1")).collect();
        resolve(&format!("--data /d --secret-file /s --peers {}", names.join(",")), "")
    };
    assert!(with(FOUNDERS_MAX).is_ok() && with(FOUNDERS_MAX + 1).is_err());
}

#[test]
fn invalid_options_are_usage_errors() {
    let invalid = [
        "",
        "--data /d --bootstrap --join a:1 --token T",
        "--data /d --join nowhere --token T",
        "--data /d --insecure --listen 10.0.0.1:1",
        "--data /d --insecure --http 10.0.0.1:1",
        "--data /d --advertise here",
        "--data /d --weight 0",
        "--data /d --zone a/b",
        "--data /d --region a/b",
        "--data /d --split-at m",
        "--data /d --peers a:1",
        "--data /d --peers lan,a:1 --secret-file /s",
        "--data /d --peers lan --join a:1 --token T",
        "--data /d --peers lan --insecure --listen 127.0.0.1:1",
        "--data /d --peers lan --token T --cluster c",
        "--data /d --peers lan --secret-file /s --bootstrap --cluster c",
        "--data /d --peers exec:ls --token T",
        "--data /d --peers exec: --secret-file /s",
        "--data /d --peers a:1,exec:ls --secret-file /s",
        "--data /d --peers exec:ls --secret-file /s --join a:1",
        "--data /d --peers exec:ls --secret-file /s --bootstrap --cluster c",
        "--data /d --peers a --secret-file /s",
        "--data /d --peers a:1 --secret-file /s --bootstrap",
        "--data /d --peers localhost:1 --secret-file /s --insecure",
        "--data /d --peers a:1 --secret-file /s --cluster c --new-cluster",
        "--data /d --bootstrap --cluster c",
    ];
    for args in invalid {
        assert_eq!(resolve(args, "").unwrap_err().exit, Exit::Usage, "{args}");
    }
    assert_eq!(resolve("--data /d --bootstrap --split-at _/x", "").unwrap_err().exit, Exit::Forbidden);
}

#[test]
fn shutdown_delay_is_a_duration_that_may_be_zero() {
    let delay = |args, file| resolve(args, file).map(|config| config.shutdown_delay.as_secs());
    assert_eq!(delay("--data /d", "").unwrap(), 0);
    assert_eq!(delay("--data /d", "shutdown-delay = '5s'").unwrap(), 5);
    assert_eq!(delay("--data /d --shutdown-delay 0", "shutdown-delay = '5s'").unwrap(), 0);
    assert_eq!(delay("--data /d --shutdown-delay 5", "").unwrap_err().exit, Exit::Usage);
}

#[test]
fn shutdown_wait_is_a_duration_that_defaults_to_zero() {
    let wait = |args, file| resolve(args, file).map(|config| config.shutdown_wait.as_secs());
    assert_eq!(wait("--data /d --shutdown-delay 5s", "").unwrap(), 0);
    assert_eq!(wait("--data /d", "shutdown-wait = '4m'").unwrap(), 240);
    assert_eq!(wait("--data /d --shutdown-wait 0", "shutdown-wait = '4m'").unwrap(), 0);
    assert_eq!(wait("--data /d --shutdown-wait 5", "").unwrap_err().hint, "--shutdown-wait 5s");
}

/// A container is configured through its environment.
#[test]
fn every_setting_has_a_variable_named_after_it() {
    let command = <Serve as clap::Args>::augment_args(clap::Command::new("serve"));
    // A variable would make this one-time confirmation permanent.
    for arg in
        command.get_arguments().filter(|arg| arg.get_long() != Some("new-cluster") && !arg.is_hide_set())
    {
        let name = format!("NODENOMAD_{}", arg.get_long().unwrap().to_uppercase().replace('-', "_"));
        assert_eq!(arg.get_env(), Some(name.as_ref()));
    }
}

#[test]
fn weight_and_zone_length_are_bounded() {
    let is_valid = |flag: String| resolve(&format!("--data /d {flag}"), "").is_ok();
    assert!(is_valid(format!("--weight {WEIGHT_MAX}")));
    assert!(!is_valid(format!("--weight {}", WEIGHT_MAX + 1)));
    assert!(is_valid(format!("--zone {}", "z".repeat(ZONE_MAX_BYTES))));
    assert!(!is_valid(format!("--zone {}", "z".repeat(ZONE_MAX_BYTES + 1))));
}

#[test]
fn listen_address_without_an_ip_means_both_families() {
    for (flags, file) in [("--data /d --listen :1", ""), ("--data /d", "listen = ':1'")] {
        assert_eq!(resolve(flags, file).unwrap().listen.to_string(), "[::]:1");
    }
    assert!([":", "::1", ":65536", "db:1"].iter().all(|text| text.parse::<Listen>().is_err()));
}

#[test]
fn unknown_keys_in_the_file_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    std::fs::write(&path, "data = '/d'\nlissen = '127.0.0.1:1'\n").unwrap();
    let failure = Serve { config: Some(path), ..Serve::default() }.resolve().unwrap_err();
    assert_eq!(failure.exit, Exit::Usage);
    assert!(failure.because[0].contains("lissen"), "{failure:?}");
}

#[test]
fn paths_are_relative_to_the_config_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    std::fs::write(&path, "data = 'n1'").unwrap();
    let config = Serve { config: Some(path), ..Serve::default() }.resolve().unwrap();
    assert_eq!(config.data, folder.path().join("n1"));
}
