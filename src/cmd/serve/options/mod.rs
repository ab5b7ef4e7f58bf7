//! Node configuration. Flags override the environment, which overrides the configuration file, which
//! overrides the defaults.
//!
//! Guarantees: a setting has the same name as a flag, as a variable and in the file. The exception is
//! `--new-cluster`, a one-time confirmation that exists only as a flag. An unknown key in the file is an
//! error. This module does not touch the data directory.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use nodenomad_http::HttpOptions;
use nodenomad_model::memory::LIMIT_MIN_BYTES;
use nodenomad_model::metadata::map::{WEIGHT_DEFAULT, WEIGHT_MAX};
use nodenomad_model::metadata::{label, locality};
use serde::Deserialize;

use crate::cluster::context_file::{invalid_endpoint_message, is_endpoint};
use crate::input::path_arg::{expand_tilde, path_parser};
use crate::input::unlock_keys::{KeySource, UnlockKeyArgs};
use crate::output::failure::Failure;
use crate::output::log::LogFormat;
use crate::serve::peers::{LAN, PeerConfig, as_command, find_command, split_peers};
use crate::serve::settings_file;

/// The default for `--listen`.
pub const LISTEN_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7300);
/// The maximum length of a zone or region name, in bytes.
pub const ZONE_MAX_BYTES: usize = locality::NAME_MAX_BYTES;

/// Run one node of a cluster
///
/// Run the same command on every node: `nomad serve --data DIR --peers A,B,C --secret-file F`. The nodes form a
/// cluster in any start order, and a node with an empty directory replaces its predecessor.
///
/// Or create the cluster on the first node: `nomad serve --data DIR --bootstrap`. It prints the command to run
/// on the other nodes: `NODENOMAD_TOKEN=T nomad serve --data DIR --join HOST:PORT`. To restart a node on its
/// existing directory, neither flag is needed; there, --join without a token only supplies addresses to try if
/// all other nodes have moved. The new cluster's context is named `default`, or `default-2` and so on if
/// another cluster has that name.
///
/// Flags override environment variables, which override the --config file, which overrides the defaults. The
/// file is TOML, with the flag names as keys: `listen = "10.0.0.1:7300"`, `split-at = ["g", "t"]`,
/// `bootstrap = true`. Paths in it are relative to the file, and `~` is the home directory. The choice
/// between peers, bootstrap and join comes from the highest-priority source that sets one of them, except that
/// --bootstrap keeps the file's `exec:` command.
///
/// When the node is ready, it writes DIR/node.json and prints one line. On SIGTERM it transfers leadership,
/// drains requests and exits with code 0. A second signal stops it immediately, or ends --shutdown-wait.
#[derive(Clone, Debug, Default, clap::Args, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
#[command(next_help_heading = "Node options")]
pub struct Serve {
    /// Data directory of the node
    #[arg(long, value_name = "DIR", env = "NODENOMAD_DATA", hide_env_values = true)]
    pub data: Option<PathBuf>,

    /// The founders of the cluster; use the same list on every node, including those that are not on it. `lan`
    /// finds the members on the local network instead, and `exec:COMMAND` reads their addresses from a shell
    /// command; both need --bootstrap on the first node
    #[arg(long, value_name = "HOST:PORT", env = "NODENOMAD_PEERS", hide_env_values = true)]
    pub peers: Vec<String>,

    /// With --peers: file with the shared secret, from `nomad token secret`
    #[arg(long, value_name = "FILE", env = "NODENOMAD_SECRET_FILE", hide_env_values = true)]
    pub secret_file: Option<PathBuf>,

    /// With --peers: allow a list of one or two names to found a cluster
    #[arg(long, env = "NODENOMAD_SINGLE_NODE", hide_env_values = true, value_parser = FalseyValueParser::new())]
    #[serde(deserialize_with = "settings_file::switch")]
    pub single_node: bool,

    /// With --peers: belong only to the cluster with this ID, and never found one
    #[arg(long, value_name = "ID", env = "NODENOMAD_CLUSTER", hide_env_values = true)]
    pub cluster: Option<String>,

    /// Create a new cluster with this node as its first member
    #[arg(long, env = "NODENOMAD_BOOTSTRAP", hide_env_values = true, value_parser = FalseyValueParser::new())]
    #[serde(deserialize_with = "settings_file::switch")]
    pub bootstrap: bool,

    /// With --peers: found a cluster even after the deadline in the secret file. With --bootstrap: proceed even if
    /// one of your contexts uses this address for another cluster
    #[arg(long)]
    #[serde(skip)]
    pub new_cluster: bool,
    /// Join a cluster through these nodes; requires --token unless this node is already a member
    #[arg(
        long,
        value_name = "HOST:PORT",
        env = "NODENOMAD_JOIN",
        hide_env_values = true,
        value_delimiter = ','
    )]
    pub join: Vec<String>,

    /// Join token, from `nomad token new` or printed by the first node
    #[arg(long, env = "NODENOMAD_TOKEN", hide_env_values = true)]
    pub token: Option<String>,

    /// UDP address for nodes and clients; :PORT means all IPv4 and IPv6 addresses; port 0 picks a free port and
    /// reuses it on restart [default: 127.0.0.1:7300, or all addresses if --peers can name another machine, with the
    /// port of this machine's entry]
    #[arg(long, value_name = "IP:PORT", env = "NODENOMAD_LISTEN", hide_env_values = true, value_parser = Listen::from_str)]
    pub listen: Option<Listen>,

    /// TCP address for REST, gRPC, the web console, health checks and metrics [default: same as --listen]
    #[arg(long, value_name = "IP:PORT", env = "NODENOMAD_HTTP", hide_env_values = true, value_parser = parse_listen_address)]
    pub http: Option<SocketAddr>,

    /// Default user for unauthenticated HTTP requests from localhost
    #[arg(long, value_name = "NAME", env = "NODENOMAD_HTTP_USER", hide_env_values = true)]
    pub http_user: Option<String>,

    /// Host names under which HTTP clients reach this node, besides localhost and the advertised host
    #[arg(
        long,
        value_name = "NAME",
        env = "NODENOMAD_HTTP_HOST",
        hide_env_values = true,
        value_delimiter = ','
    )]
    pub http_host: Vec<String>,

    /// Addresses of reverse proxies, which can use plaintext and whose X-Forwarded headers are trusted
    #[arg(
        long,
        value_name = "IP",
        env = "NODENOMAD_HTTP_PROXY",
        hide_env_values = true,
        value_delimiter = ','
    )]
    pub http_proxy: Vec<IpAddr>,

    /// Address at which others reach this node, if it differs from --listen [default on all addresses: this
    /// machine's entry in --peers, or its address if it has only one]
    #[arg(long, value_name = "HOST:PORT", env = "NODENOMAD_ADVERTISE", hide_env_values = true)]
    pub advertise: Option<String>,

    /// Accept Redis clients at this address, such as 127.0.0.1:7379. Connections from other machines must use
    /// TLS; `nomad cert ca` prints the CA certificates
    #[arg(long, value_name = "IP:PORT", env = "NODENOMAD_REDIS", hide_env_values = true, value_parser = parse_listen_address)]
    pub redis: Option<SocketAddr>,

    /// With --redis: default user for unauthenticated Redis connections from localhost
    #[arg(long, value_name = "NAME", env = "NODENOMAD_REDIS_USER", hide_env_values = true)]
    pub redis_user: Option<String>,

    /// Apply --http-user and --redis-user only to the Unix user of this process, as `nomad up` does
    #[arg(long, hide = true)]
    #[serde(skip)]
    pub own_user_only: bool,

    /// With --redis: present the gateways that have this option as a Redis Cluster, so that cluster clients
    /// switch to another node when one fails
    #[arg(long, env = "NODENOMAD_REDIS_CLUSTER", hide_env_values = true, value_parser = FalseyValueParser::new())]
    #[serde(deserialize_with = "settings_file::switch")]
    pub redis_cluster: bool,

    /// With --redis: the master name that Sentinel clients use, the same on every node; by default mymaster
    #[arg(long, value_name = "NAME", env = "NODENOMAD_REDIS_SENTINEL_NAME", hide_env_values = true)]
    pub redis_sentinel_name: Option<String>,

    /// PEM certificate chain for the gateways, instead of a certificate from the cluster's CAs; reloaded when
    /// it changes
    #[arg(long, value_name = "FILE", env = "NODENOMAD_TLS_CERT", hide_env_values = true)]
    pub tls_cert: Option<PathBuf>,

    /// PEM private key for --tls-cert
    #[arg(long, value_name = "FILE", env = "NODENOMAD_TLS_KEY", hide_env_values = true)]
    pub tls_key: Option<PathBuf>,

    /// Separate directory for the write-ahead log, on its own disk; an existing log is moved there
    #[arg(long, value_name = "DIR", env = "NODENOMAD_WAL_DIR", hide_env_values = true, value_parser = path_parser())]
    pub wal_dir: Option<PathBuf>,

    #[command(flatten)]
    #[serde(skip)]
    pub keys: UnlockKeyArgs,
    // The options of `keys` as a file sets them. Serde cannot both flatten a struct and reject unknown keys.
    #[arg(skip)]
    pub encryption_key_file: Option<PathBuf>,
    #[arg(skip)]
    pub encryption_key_command: Option<String>,

    /// Memory limit of the node, such as 2GiB [default: the container's limit, or the machine's memory]
    #[arg(long, value_name = "SIZE", env = "NODENOMAD_MEMORY", hide_env_values = true)]
    pub memory: Option<String>,

    /// Region of the node, such as a data center; replicas are spread across regions, and then across zones
    #[arg(long, value_name = "NAME", env = "NODENOMAD_REGION", hide_env_values = true)]
    pub region: Option<String>,

    /// Failure domain of the node, such as a rack; replicas are spread across zones
    #[arg(long, value_name = "NAME", env = "NODENOMAD_ZONE", hide_env_values = true)]
    pub zone: Option<String>,

    /// Share of the replicas that this node holds, relative to other nodes [default: 100]
    #[arg(long, value_name = "N", env = "NODENOMAD_WEIGHT", hide_env_values = true)]
    pub weight: Option<u32>,

    /// Label by which classes select nodes, such as disk=ssd, disk=hdd or storage=cold; can be repeated
    #[arg(
        long,
        value_name = "KEY=VALUE",
        env = "NODENOMAD_LABEL",
        hide_env_values = true,
        value_delimiter = ','
    )]
    pub label: Vec<String>,

    /// With --bootstrap or --peers: keys at which to split the key space into the initial shards
    #[arg(
        long,
        value_name = "KEY",
        env = "NODENOMAD_SPLIT_AT",
        hide_env_values = true,
        value_delimiter = ','
    )]
    pub split_at: Vec<String>,

    /// Disable authentication and encryption; allowed only on loopback addresses
    #[arg(long, env = "NODENOMAD_INSECURE", hide_env_values = true, value_parser = FalseyValueParser::new())]
    #[serde(deserialize_with = "settings_file::switch")]
    pub insecure: bool,

    /// After SIGTERM, fail /readyz but keep serving for this long, so that load balancers can remove the node
    /// [default: 0s]
    #[arg(long, value_name = "DURATION", env = "NODENOMAD_SHUTDOWN_DELAY", hide_env_values = true)]
    pub shutdown_delay: Option<String>,

    /// After SIGTERM and --shutdown-delay, keep serving for up to this long, until no shard would become unavailable
    /// without this node; a second signal ends the wait [default: 0s]
    #[arg(long, value_name = "DURATION", env = "NODENOMAD_SHUTDOWN_WAIT", hide_env_values = true)]
    pub shutdown_wait: Option<String>,

    /// Do not create or update contexts in the user's configuration directory
    #[arg(long, env = "NODENOMAD_NO_CONTEXT", hide_env_values = true, value_parser = FalseyValueParser::new())]
    #[serde(deserialize_with = "settings_file::switch")]
    pub no_context: bool,

    /// TOML file with values for these options
    #[arg(long, value_name = "FILE", env = "NODENOMAD_CONFIG", hide_env_values = true)]
    #[serde(skip)]
    pub config: Option<PathBuf>,

    /// Log format [default: human]
    #[arg(long, value_name = "FORMAT", env = "NODENOMAD_LOG_FORMAT", hide_env_values = true)]
    pub log_format: Option<LogFormat>,

    /// Log level: error, warn, info, debug or trace [default: info]
    #[arg(long, value_name = "LEVEL", env = "NODENOMAD_LOG_LEVEL", hide_env_values = true)]
    pub log_level: Option<String>,
}

/// The value of `--listen`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum Listen {
    At(SocketAddr),
    /// `:PORT`. Unlike with `[::]:PORT`, the node prefers to advertise an IPv4 address.
    Everywhere(u16),
}

impl Listen {
    fn address(self) -> SocketAddr {
        match self {
            Listen::At(address) => address,
            Listen::Everywhere(port) => SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port),
        }
    }
}

impl FromStr for Listen {
    type Err = String;

    fn from_str(text: &str) -> Result<Listen, String> {
        match text.strip_prefix(':').and_then(|port| port.parse().ok()) {
            Some(port) => Ok(Listen::Everywhere(port)),
            None => parse_listen_address(text).map(Listen::At),
        }
    }
}

impl TryFrom<String> for Listen {
    type Error = &'static str;

    /// An error about the settings file must not quote the value.
    fn try_from(text: String) -> Result<Listen, &'static str> {
        text.parse().map_err(|_| "expected IP:PORT or :PORT")
    }
}

/// How a node starts if its data directory does not belong to a cluster yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// The directory must already belong to a cluster.
    Resume,
    Peers(PeerConfig),
    Bootstrap,
    Join {
        members: Vec<String>,
        /// Empty if no token was given. An existing member does not need one.
        token: String,
    },
}

/// The node's configuration, after all sources have been merged and validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServeConfig {
    pub data: PathBuf,
    pub start_mode: StartMode,
    /// `--peers lan` was given.
    pub lan: bool,
    pub listen: SocketAddr,
    pub http: SocketAddr,
    /// `--listen` and `--http`. Without them, the node's entry in `--peers` can still change the addresses above.
    pub given_listen: Option<Listen>,
    pub given_http: Option<SocketAddr>,
    pub http_options: HttpOptions,
    pub advertise: Option<String>,
    pub redis: Option<SocketAddr>,
    pub redis_user: Option<String>,
    pub redis_cluster: bool,
    pub redis_sentinel_name: Option<String>,
    /// The paths of the gateways' certificate and private key.
    pub tls: Option<(PathBuf, PathBuf)>,
    pub wal_dir: Option<PathBuf>,
    pub key_source: Option<KeySource>,
    pub memory_bytes: Option<u64>,
    pub region: String,
    pub zone: String,
    pub weight: Option<u32>,
    pub labels: Vec<String>,
    pub split_at: Vec<Vec<u8>>,
    pub insecure: bool,
    pub shutdown_delay: Duration,
    pub shutdown_wait: Duration,
    pub no_context: bool,
    /// Confirms a new cluster at an address that a context has for another cluster, or after the secret's deadline.
    pub new_cluster: bool,
    pub log_format: LogFormat,
    pub log_level: String,
}

impl Serve {
    /// Reads the configuration file, if any, and merges all sources.
    pub fn resolve(self) -> Result<ServeConfig, Failure> {
        let mut file = Serve::default();
        if let Some(path) = &self.config {
            file = settings_file::read(path, &setting_names())?;
            let folder = path.parent().unwrap_or(Path::new(""));
            for path in [&mut file.data, &mut file.secret_file, &mut file.tls_cert, &mut file.tls_key] {
                *path = path.take().map(|path| settings_file::resolve_path(path, folder)).transpose()?;
            }
            for path in [&mut file.wal_dir, &mut file.encryption_key_file] {
                *path = path.take().map(|path| folder.join(expand_tilde(&path)));
            }
        }
        // Not every shell expands the `~` in `--data=~/n1`, and nothing expands it in an environment
        // variable.
        let data = self.data.map(|data| settings_file::resolve_path(data, Path::new(""))).transpose()?;
        let secret_file =
            self.secret_file.map(|path| settings_file::resolve_path(path, Path::new(""))).transpose()?;
        Serve { data, secret_file, ..self }.merge_with(file)
    }

    /// Merges these options with a file and the defaults, in that order of precedence.
    fn merge_with(self, file: Serve) -> Result<ServeConfig, Failure> {
        let peers = split_peers(&self.peers);
        let cluster = self.cluster.or(file.cluster).filter(|id| !id.is_empty());
        let has_file_command = file.peers.iter().any(|value| as_command(value).is_some());
        let (peers, bootstrap, join) = match (peers.is_empty() && self.join.is_empty(), self.bootstrap) {
            (true, false) => (file.peers, file.bootstrap, file.join),
            // The flag is passed once, while the file stays the same on every node.
            (true, true) if has_file_command => (file.peers, true, Vec::new()),
            _ => (peers, self.bootstrap, self.join),
        };
        let command = find_command(&peers)?;
        let (lan, token, secret_file) =
            (peers == [LAN], self.token.or(file.token), self.secret_file.or(file.secret_file));
        let start_mode = match resolve_start_mode(bootstrap, join, token.clone())? {
            StartMode::Join { .. } if !peers.is_empty() => {
                return Err(Failure::usage("--peers cannot be used with --join")
                    .hint("use only --peers, which finds the members of the cluster"));
            }
            _ if command.is_some() || (lan && secret_file.is_some()) => {
                StartMode::Peers(PeerConfig { command, ..PeerConfig::new(&[], secret_file, true, cluster)? })
            }
            _ if cluster.is_some() && (lan || peers.is_empty()) => {
                return Err(Failure::usage("--cluster requires --peers and --secret-file"));
            }
            StartMode::Resume if lan => {
                token.map_or(StartMode::Resume, |token| StartMode::Join { members: Vec::new(), token })
            }
            start_mode if lan || peers.is_empty() => start_mode,
            StartMode::Resume => {
                let single_node = self.single_node || file.single_node;
                StartMode::Peers(PeerConfig::new(&peers, secret_file, single_node, cluster)?)
            }
            _ => {
                return Err(Failure::usage("a list of founders cannot be used with --bootstrap")
                    .hint("use only --peers, which founds or joins a cluster as needed"));
            }
        };
        // With a secret, --bootstrap authorizes a new cluster, but the node still prefers to join one.
        let new_cluster = self.new_cluster || (bootstrap && matches!(start_mode, StartMode::Peers(_)));
        let data = self.data.or(file.data).ok_or_else(|| {
            Failure::usage("no data directory was specified").hint("nomad serve --data DIR ...")
        })?;
        let given_listen = self.listen.or(file.listen);
        let given_http = self.http.or(file.http);
        let listen = match (given_listen, &start_mode) {
            (Some(listen), _) => listen.address(),
            _ if lan => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), LISTEN_DEFAULT.port()),
            (_, StartMode::Peers(peers)) if !peers.is_local() => {
                Listen::Everywhere(LISTEN_DEFAULT.port()).address()
            }
            _ => LISTEN_DEFAULT,
        };
        let mut split_at = if self.split_at.is_empty() { file.split_at } else { self.split_at };
        // The order of the split keys is irrelevant.
        split_at.sort();
        split_at.dedup();
        let keys_in_file = UnlockKeyArgs {
            encryption_key_file: file.encryption_key_file,
            encryption_key_command: file.encryption_key_command,
        };
        let config = ServeConfig {
            data,
            start_mode,
            lan,
            listen,
            http: given_http.unwrap_or(listen),
            given_listen,
            given_http,
            http_options: HttpOptions {
                guest: self.http_user.or(file.http_user),
                guest_uid: self.own_user_only.then(|| rustix::process::geteuid().as_raw()),
                hosts: if self.http_host.is_empty() { file.http_host } else { self.http_host },
                proxies: if self.http_proxy.is_empty() { file.http_proxy } else { self.http_proxy },
            },
            advertise: self.advertise.or(file.advertise),
            redis: self.redis.or(file.redis),
            redis_user: self.redis_user.or(file.redis_user),
            redis_cluster: self.redis_cluster || file.redis_cluster,
            redis_sentinel_name: self.redis_sentinel_name.or(file.redis_sentinel_name),
            tls: tls_files(self.tls_cert.or(file.tls_cert), self.tls_key.or(file.tls_key))?,
            wal_dir: self.wal_dir.or(file.wal_dir),
            key_source: self
                .keys
                .source()?
                .map_or_else(|| keys_in_file.source(), |source| Ok(Some(source)))?,
            memory_bytes: self.memory.or(file.memory).as_deref().map(memory_limit).transpose()?,
            region: self.region.or(file.region).unwrap_or_default(),
            zone: self.zone.or(file.zone).unwrap_or_default(),
            weight: self.weight.or(file.weight),
            labels: label::normalized(if self.label.is_empty() { &file.label } else { &self.label })
                .map_err(|error| {
                    Failure::usage("invalid --label").caused_by(&error).hint("--label disk=ssd")
                })?,
            split_at: split_at.into_iter().map(String::into_bytes).collect(),
            insecure: self.insecure || file.insecure,
            shutdown_delay: shutdown_time("delay", self.shutdown_delay.or(file.shutdown_delay))?,
            shutdown_wait: shutdown_time("wait", self.shutdown_wait.or(file.shutdown_wait))?,
            no_context: self.no_context || file.no_context,
            new_cluster,
            log_format: self.log_format.or(file.log_format).unwrap_or_default(),
            log_level: self.log_level.or(file.log_level).unwrap_or_else(|| "info".to_owned()),
        };
        config.validate()?;
        Ok(config)
    }
}

impl ServeConfig {
    fn validate(&self) -> Result<(), Failure> {
        if self.insecure && (self.lan || matches!(self.start_mode, StartMode::Peers(_))) {
            return Err(Failure::usage("--peers cannot be used with --insecure, which has no certificates")
                .hint("remove --insecure, or use nomad up for a local cluster"));
        }
        if self.new_cluster
            && matches!(&self.start_mode, StartMode::Peers(peers) if peers.cluster_id.is_some())
        {
            return Err(Failure::usage("--cluster cannot be used with --new-cluster or --bootstrap")
                .because("--cluster forbids a new cluster")
                .hint("remove one of the two options"));
        }
        let ip = self.listen.ip();
        if self.insecure && !(ip.is_loopback() && self.http.ip().is_loopback()) {
            return Err(Failure::usage("an insecure node can listen only on loopback addresses")
                .because(format!(
                    "--insecure disables authentication, so --listen ({ip}) and --http must both be \
                     loopback addresses"
                ))
                .hint("remove --insecure, or use --listen 127.0.0.1:7300 --http 127.0.0.1:7300"));
        }
        if let Some(redis) = self.redis.filter(|redis| self.insecure && !redis.ip().is_loopback()) {
            return Err(Failure::usage(
                "an insecure node can accept Redis clients only on a loopback address",
            )
            .because(format!(
                "{} is not a loopback address, and --insecure disables authentication",
                redis.ip()
            ))
            .hint(format!("remove --insecure, or use --redis 127.0.0.1:{}", redis.port())));
        }
        if self.insecure && self.tls.is_some() {
            return Err(Failure::usage("--tls-cert cannot be used with --insecure, which disables TLS")
                .hint("remove one of the two options"));
        }
        if let Some(invalid) = self.advertise.iter().find(|text| !is_endpoint(text)) {
            return Err(Failure::usage(invalid_endpoint_message(invalid)).hint("--advertise HOST:PORT"));
        }
        let is_host_name = |name: &&String| !name.contains(':') && is_endpoint(&format!("{name}:1"));
        if let Some(invalid) = self.http_options.hosts.iter().find(|name| !is_host_name(name)) {
            return Err(Failure::usage(format!("`{invalid}` is not a host name"))
                .hint("--http-host db.example.com, without a scheme or port"));
        }
        if let Some(weight) = self.weight.filter(|weight| !(1..=WEIGHT_MAX).contains(weight)) {
            return Err(Failure::usage(format!("invalid node weight {weight}")).because(format!(
                "the weight must be between 1 and {WEIGHT_MAX}; the default is {WEIGHT_DEFAULT}"
            )));
        }
        let names = [("region", &self.region), ("zone", &self.zone)];
        if let Some((kind, _)) = names.iter().find(|(_, name)| !locality::is_valid_name(name)) {
            return Err(Failure::usage(format!("invalid {kind} name"))
                .because(format!("a name has at most {ZONE_MAX_BYTES} characters from A-Z a-z 0-9 . _ -")));
        }
        for key in &self.split_at {
            crate::output::format::validate_user_key(key)?;
        }
        if !self.split_at.is_empty() && !matches!(self.start_mode, StartMode::Bootstrap | StartMode::Peers(_))
        {
            return Err(Failure::usage("--split-at requires --bootstrap or --peers")
                .because("the initial shards are created together with the cluster"));
        }
        Ok(())
    }
}

fn tls_files(
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
) -> Result<Option<(PathBuf, PathBuf)>, Failure> {
    match certificate.is_some() == key.is_some() {
        true => Ok(certificate.zip(key)),
        false => Err(Failure::usage("a TLS certificate and its key must be given together")
            .hint("pass both --tls-cert and --tls-key")),
    }
}

fn memory_limit(text: &str) -> Result<u64, Failure> {
    let invalid_limit = |cause: String| {
        Failure::usage(format!("`{text}` is not a valid memory limit")).because(cause).hint("--memory 2GiB")
    };
    match crate::output::format::parse_size(text).map_err(invalid_limit)? {
        ..LIMIT_MIN_BYTES => {
            Err(invalid_limit(format!("a node needs at least {} MiB", LIMIT_MIN_BYTES >> 20)))
        }
        bytes => Ok(bytes),
    }
}

/// Parses the value of `--shutdown-KIND`.
fn shutdown_time(kind: &str, text: Option<String>) -> Result<Duration, Failure> {
    let Some(text) = text else { return Ok(Duration::ZERO) };
    humantime::parse_duration(&text).map_err(|error| {
        Failure::usage(format!("`{text}` is not a valid shutdown {kind}"))
            .caused_by(&error)
            .hint(format!("--shutdown-{kind} 5s"))
    })
}

/// Parses a local listen address, which must be an IP address and a port.
fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| match is_endpoint(text) {
        true => "use an IP address instead of a host name, such as 127.0.0.1:7300".to_owned(),
        false => invalid_endpoint_message(text),
    })
}

/// Returns the names of all settings.
fn setting_names() -> Vec<String> {
    let command = <Serve as clap::Args>::augment_args(clap::Command::new("serve"));
    let visible = command.get_arguments().filter(|arg| !arg.is_hide_set());
    visible.filter_map(|arg| arg.get_long().map(str::to_owned)).collect()
}

fn resolve_start_mode(
    bootstrap: bool,
    join: Vec<String>,
    token: Option<String>,
) -> Result<StartMode, Failure> {
    if bootstrap && !join.is_empty() {
        return Err(Failure::usage("--bootstrap and --join cannot be used together")
            .hint("--bootstrap on the first machine, --join HOST:PORT and NODENOMAD_TOKEN on the others"));
    }
    if let Some(invalid) = join.iter().find(|text| !is_endpoint(text)) {
        return Err(Failure::usage(invalid_endpoint_message(invalid)).hint("--join HOST:PORT"));
    }
    Ok(match (bootstrap, join.is_empty()) {
        (true, _) => StartMode::Bootstrap,
        (false, true) => StartMode::Resume,
        (false, false) => StartMode::Join { members: join, token: token.unwrap_or_default() },
    })
}

#[cfg(test)]
mod tests;
