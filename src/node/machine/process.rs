//! Resource usage and limits of this process, as reported by the operating system.
//!
//! Values are read on demand and without waiting. Values that the system does not report are omitted. Several
//! nodes in one process, as in tests, report the same values.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

use nodenomad_net::exec::Exec;
use nodenomad_net::scheduler::{CpuUsage, UsageMeter};

/// The memory size assumed on systems that do not report it (all except Linux).
const FALLBACK_MEMORY_BYTES: u64 = 4 << 30;
/// The number of nested cgroups whose CPU quotas are considered.
const QUOTAS_MAX: usize = 4;

/// The resource usage of the process.
#[derive(Clone, Copy, Debug)]
pub struct ResourceUsage {
    /// User and system CPU time of all threads since the process started.
    pub cpu_seconds: Option<f64>,
    /// Resident set size: memory that is neither swapped out nor returned to the system.
    pub resident_bytes: Option<u64>,
    /// Peak resident set size.
    pub peak_bytes: Option<u64>,
    /// Number of open file descriptors, including sockets.
    pub open_fds: Option<u64>,
    /// Limit on open file descriptors.
    pub max_fds: Option<u64>,
}

/// The CPU and memory usage that a node reports every second.
#[derive(Clone, Copy, Debug, Default)]
pub struct UsageSample {
    /// CPU time of all threads since the process started.
    pub cpu_ms: u64,
    pub memory_bytes: u64,
}

/// Returns the CPU and memory usage of this process. Values that the system does not report are 0.
pub fn sample_usage() -> UsageSample {
    let pages = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let resident_pages: u64 = pages.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    UsageSample { cpu_ms: (cpu_seconds() * 1e3) as u64, memory_bytes: resident_pages * page_size() as u64 }
}

/// Returns this machine's host name.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// The CPU time of all threads since the process started, by mode.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuTimes {
    pub user_seconds: f64,
    pub system_seconds: f64,
}

/// Returns the CPU times of this process. Works only on Linux.
pub fn cpu_times() -> Option<CpuTimes> {
    parse_cpu_times(&fs::read_to_string("/proc/self/stat").ok()?, clock_ticks_per_second())
}

/// Parses the fields 14 and 15 of `/proc/self/stat`. Field 2 is a name in parentheses, which can contain anything.
fn parse_cpu_times(stat: &str, ticks_per_second: u64) -> Option<CpuTimes> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut seconds = || Some(fields.next()?.parse::<u64>().ok()? as f64 / ticks_per_second as f64);
    Some(CpuTimes { user_seconds: seconds()?, system_seconds: seconds()? })
}

/// Returns the current resource usage of this process.
pub fn usage() -> ResourceUsage {
    // Exclude the descriptor that is used to list the directory.
    let open_fds = fs::read_dir("/proc/self/fd").ok().map(|fds| (fds.count() as u64).saturating_sub(1));
    let status = fs::read_to_string("/proc/self/status").ok();
    ResourceUsage {
        cpu_seconds: Some(cpu_seconds()),
        resident_bytes: status.as_deref().and_then(resident_bytes),
        peak_bytes: status.as_deref().and_then(|status| parse_kib_field(status, "VmHWM:")),
        open_fds,
        max_fds: Some(max_fds()),
    }
}

/// The memory available to this process, in bytes: the machine's memory or the cgroup limit, whichever is
/// lower.
pub fn memory_bytes() -> u64 {
    let machine = fs::read_to_string("/proc/meminfo")
        .ok()
        .as_deref()
        .and_then(|text| parse_kib_field(text, "MemTotal:"));
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let allowed = cgroup_memory_limit(Path::new("/sys/fs/cgroup"), &groups);
    machine.into_iter().chain(allowed).min().unwrap_or(FALLBACK_MEMORY_BYTES)
}

/// Returns the lowest memory limit of these cgroups and their ancestors.
fn cgroup_memory_limit(root: &Path, groups: &str) -> Option<u64> {
    let folders = cgroup_folders(root, groups, "memory").into_iter();
    let files =
        folders.flat_map(|folder| ["memory.max", "memory.limit_in_bytes"].map(|file| folder.join(file)));
    files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min() // `max` means no limit
}

/// Returns the CPU quotas of these cgroups and their ancestors, the lowest first.
fn cgroup_cpu_quotas(root: &Path, groups: &str) -> Vec<CpuQuota> {
    let quotas = cgroup_folders(root, groups, "cpu").into_iter().filter_map(|folder| {
        let read = |file: &str| fs::read_to_string(folder.join(file)).ok();
        let text =
            read("cpu.max").or_else(|| Some(read("cpu.cfs_quota_us")? + &read("cpu.cfs_period_us")?))?;
        // `max` and -1 mean no limit.
        let mut numbers = text.split_whitespace().map(|number| number.parse::<u64>().ok());
        let (quota_us, period_us) = (numbers.next()??, numbers.next()??);
        let periods = || field(&read("cpu.stat")?, "nr_throttled")?.parse::<u64>().ok();
        let throttled_ms = periods().map(|periods| periods * period_us / 1_000);
        Some(CpuQuota { processors: quota_us as f64 / period_us as f64, throttled_ms })
    });
    let mut quotas: Vec<CpuQuota> = quotas.collect();
    quotas.sort_by(|a, b| a.processors.total_cmp(&b.processors));
    quotas
}

/// Returns the folders of this process's cgroups for one controller, and those of their ancestors. `groups` is the
/// content of `/proc/self/cgroup`. Cgroup v2 has one line, `0::/GROUP`; v1 has one line per controller, such as
/// `5:memory:/GROUP`.
fn cgroup_folders(root: &Path, groups: &str, controller: &str) -> Vec<PathBuf> {
    let folders = groups.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let folder = match controllers {
            "" => root.to_owned(),
            _ => root.join(controllers.split(',').find(|one| *one == controller)?),
        };
        // In a container, a cgroup may be listed under its path on the host. Only the root exists in that
        // case.
        Some(Path::new(group).ancestors().map(move |group| folder.join(group)))
    });
    folders.flatten().collect()
}

/// The CPU quota of a cgroup, which all processes in that group share.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuQuota {
    pub processors: f64,
    /// The total length of the periods in which those processes used up the quota, and had to wait.
    pub throttled_ms: Option<u64>,
}

/// The processor time that this process can get.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessorSupply {
    /// The lowest quota, or the number of processors on which the process may run if that is less.
    pub capacity: f64,
    /// The capacity is a quota, which threads use up whatever their priority.
    pub is_quota: bool,
    /// The time for which those processors have been idle since the machine started.
    pub idle_ms: Option<u64>,
    /// The lowest quotas that apply to the process, in ascending order.
    pub quotas: [Option<CpuQuota>; QUOTAS_MAX],
}

impl ProcessorSupply {
    /// How many more processors this process could have used in the `seconds` since `start`: the idle ones, as far as
    /// the other processes in its cgroups have not used up the quotas.
    pub fn unused_since(&self, start: &ProcessorSupply, seconds: f64) -> f64 {
        let rate = |start_ms: Option<u64>, now_ms: Option<u64>| {
            Some(now_ms?.saturating_sub(start_ms?) as f64 / 1e3 / seconds)
        };
        let quotas = start.quotas.iter().flatten().zip(self.quotas.iter().flatten());
        // After a change of a quota, the two readings can belong to different groups.
        let unchanged = quotas.filter(|(start, now)| start.processors == now.processors);
        let left = unchanged.filter_map(|(start, now)| {
            Some(now.processors * (1.0 - rate(start.throttled_ms, now.throttled_ms)?))
        });
        left.fold(rate(start.idle_ms, self.idle_ms).unwrap_or(self.capacity), f64::min).max(0.0)
    }
}

/// Returns the processor time that this process can get. A quota can change while the process runs.
pub fn processor_supply() -> ProcessorSupply {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let quotas = cgroup_cpu_quotas(Path::new("/sys/fs/cgroup"), &read("/proc/self/cgroup"));
    let idle_ticks = idle_ticks(&read("/proc/stat"), &read("/proc/self/status"));
    supply_of(Exec::Threads.processors(), &idle_ticks, &quotas)
}

/// Returns the meter of this process for the scheduler of background work.
pub fn usage_meter() -> UsageMeter {
    let mut last = (cpu_seconds(), processor_supply());
    Box::new(move |elapsed: std::time::Duration| {
        let (start_s, start) = std::mem::replace(&mut last, (cpu_seconds(), processor_supply()));
        let (now_s, supply) = last;
        let seconds = elapsed.as_secs_f64();
        let (used, unused) = ((now_s - start_s) / seconds, supply.unused_since(&start, seconds));
        CpuUsage { capacity: supply.capacity, is_quota: supply.is_quota, used, unused }
    })
}

/// `parallelism` is the lowest quota rounded down, unless there are fewer processors.
fn supply_of(parallelism: usize, idle_ticks: &[u64], quotas: &[CpuQuota]) -> ProcessorSupply {
    let processors = idle_ticks.len().max(parallelism);
    let quota = quotas.first().map(|lowest| lowest.processors).filter(|quota| *quota <= processors as f64);
    let ticks: u64 = idle_ticks.iter().sum();
    ProcessorSupply {
        capacity: quota.unwrap_or(parallelism as f64),
        is_quota: quota.is_some(),
        // Some sandboxes report only zeros.
        idle_ms: (ticks > 0).then(|| ticks * 1000 / clock_ticks_per_second()),
        quotas: std::array::from_fn(|index| quotas.get(index).copied()),
    }
}

/// Returns the idle time of each processor on which this process may run, from `/proc/stat` and `/proc/self/status`.
fn idle_ticks(stat: &str, status: &str) -> Vec<u64> {
    // A line is `cpuN USER NICE SYSTEM IDLE IOWAIT ...`.
    let of_line = |line: &str| {
        let mut numbers = line.strip_prefix("cpu")?.split(' ').map(|number| number.parse::<u64>().ok());
        Some((numbers.next()??, numbers.nth(3)?? + numbers.next()??))
    };
    let all: Vec<(u64, u64)> = stat.lines().filter_map(of_line).collect();
    let of_range = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.parse::<u64>().ok()?..=last.parse().ok()?)
    };
    let list = field(status, "Cpus_allowed_list:").unwrap_or_default();
    let allowed: BTreeSet<u64> = list.split(',').filter_map(of_range).flatten().collect();
    // LXCFS lists only the container's processors, and numbers them from 0.
    let is_restricted = (1..all.len()).contains(&allowed.len());
    let own = all.into_iter().filter(|(number, _)| !is_restricted || allowed.contains(number));
    own.map(|(_, ticks)| ticks).collect()
}

/// Opens the file that this process runs, even if an upgrade has since replaced it. Works only on Linux.
pub fn open_executable() -> std::io::Result<impl std::io::Read + std::io::Seek> {
    fs::File::open("/proc/self/exe")
}

/// Raises the soft limit on open files to the hard limit, and returns the resulting limit.
pub fn raise_open_file_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        // If the call fails, the limit is unchanged.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    }
    Some(max_fds())
}

/// The number of incoming datagrams that the kernel has dropped at the UDP socket with this local address.
pub fn udp_drops(address: SocketAddr) -> Option<u64> {
    let (table, ip) = match address.ip() {
        IpAddr::V4(ip) => ("/proc/self/net/udp", ip.octets().to_vec()),
        IpAddr::V6(ip) => ("/proc/self/net/udp6", ip.octets().to_vec()),
    };
    // The kernel prints an address as 32-bit words in the machine's byte order.
    let words = ip.as_chunks::<4>().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    let local = format!("{}:{:04X}", words.collect::<String>(), address.port());
    let sockets = BufReader::new(fs::File::open(table).ok()?).lines().map_while(Result::ok);
    let mut own = sockets.filter(|socket| socket.split_whitespace().nth(1) == Some(local.as_str()));
    own.next().map_or(Some(0), |socket| socket.split_whitespace().next_back()?.parse().ok())
}

fn resident_bytes(status: &str) -> Option<u64> {
    parse_kib_field(status, "VmRSS:")
}

/// Returns the rest of the line that starts with `name`.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Parses a line such as `VmRSS: 2048 kB` from a `/proc` file and returns the value in bytes.
fn parse_kib_field(text: &str, name: &str) -> Option<u64> {
    let kib: u64 = field(text, name)?.strip_suffix(" kB")?.trim_end().parse().ok()?;
    Some(kib << 10)
}

fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn max_fds() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(libc::RLIM_INFINITY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_file_limit_is_raised_to_the_hard_limit() {
        let limit = getrlimit(Resource::Nofile);
        let hard_limit = limit.maximum.unwrap_or(libc::RLIM_INFINITY);
        setrlimit(Resource::Nofile, Rlimit { current: Some(hard_limit - 1), ..limit }).unwrap();
        assert_eq!(raise_open_file_limit(), Some(hard_limit));
        assert_eq!(usage().max_fds, Some(hard_limit));
    }

    #[test]
    fn cpu_times_follow_the_name_of_the_process() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 250 50 3 4 20 0 1";
        assert_eq!(parse_cpu_times(stat, 100), Some(CpuTimes { user_seconds: 2.5, system_seconds: 0.5 }));
    }

    #[test]
    fn cgroup_v1_and_v2_limit_memory_and_processors() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("a/memory.max", "3000\n");
        write("a/b/memory.max", "max\n");
        write("memory/memory.limit_in_bytes", "2000\n");
        write("memory/c/memory.limit_in_bytes", "1000\n");
        let limit = |groups| cgroup_memory_limit(root.path(), groups);
        assert_eq!(limit("0::/a/b\n"), Some(3000), "the parent's limit applies");
        assert_eq!(limit("5:cpu,cpuacct:/c\n4:memory:/c\n0::/\n"), Some(1000));
        assert_eq!(
            limit("4:memory:/docker/0123\n"),
            Some(2000),
            "a container sees its own cgroup as the root"
        );
        assert_eq!(limit("5:cpu:/c\n0::/\n"), None);

        write("a/cpu.max", "150000 100000\n");
        write("a/b/cpu.max", "max 100000\n");
        for (group, text) in [("cpu", "-1\n"), ("cpu/c", "4000\n")] {
            write(&format!("{group}/cpu.cfs_quota_us"), text);
            write(&format!("{group}/cpu.cfs_period_us"), "20000\n");
        }
        write("a/cpu.stat", "usage_usec 7000\nnr_periods 9\nnr_throttled 7\n");
        write("cpu/c/cpu.stat", "nr_periods 5\nnr_throttled 4\n");
        let quotas = |groups| cgroup_cpu_quotas(root.path(), groups);
        assert_eq!(quotas("0::/a/b\n"), [quota(1.5, 700)]);
        assert_eq!(quotas("5:cpu,cpuacct:/c\n"), [quota(0.2, 80)]);
        assert_eq!(quotas("5:cpu:/c\n4:cpuacct:/\n"), [quota(0.2, 80)]);
        assert_eq!(quotas("5:cpu:/\n"), []);
        write("a/b/cpu.max", "200000 100000\n");
        assert_eq!(quotas("0::/a/b\n"), [quota(1.5, 700), CpuQuota { processors: 2.0, throttled_ms: None }]);
    }

    fn quota(processors: f64, throttled_ms: u64) -> CpuQuota {
        CpuQuota { processors, throttled_ms: Some(throttled_ms) }
    }

    #[test]
    fn only_the_allowed_processors_count() {
        let stat = "cpu  4 0 4 100 10 0\ncpu0 1 0 1 10 1 0\ncpu1 1 0 1 20 2 0\ncpu2 1 0 1 30 3 0\ncpu3 1 0 1 40 4 0\nintr 5\n";
        let idle = |list: &str| idle_ticks(stat, &format!("Cpus_allowed:\tf\nCpus_allowed_list:\t{list}\n"));
        assert_eq!(idle("0"), [11]);
        assert_eq!(idle("0,2-3"), [11, 33, 44]);
        for list in ["0-127", "8-11", ""] {
            assert_eq!(idle(list), [11, 22, 33, 44], "{list}");
        }

        let capacity = |idle_ticks: &[u64]| {
            let supply = supply_of(1, idle_ticks, &[quota(1.9, 0)]);
            (supply.capacity, supply.is_quota)
        };
        assert_eq!(capacity(&idle("0")), (1.0, false));
        assert_eq!(capacity(&idle("0-1")), (1.9, true));
    }

    #[test]
    fn idle_processors_are_of_no_use_once_a_shared_quota_is_used_up() {
        // In each case, three processors are idle for one second.
        let unused = |before: &[CpuQuota], after: &[CpuQuota]| {
            let now = supply_of(1, &[1 + clock_ticks_per_second(); 3], after);
            now.unused_since(&supply_of(1, &[1; 3], before), 1.0)
        };
        assert_eq!(unused(&[], &[]), 3.0);
        assert_eq!(unused(&[quota(0.75, 0)], &[quota(0.75, 500)]), 0.375);
        assert_eq!(unused(&[quota(0.75, 0)], &[quota(0.75, 1020)]), 0.0);
        let (before, after) = ([quota(1.0, 0), quota(2.0, 0)], [quota(1.0, 250), quota(2.0, 875)]);
        assert_eq!(unused(&before, &after), 0.25, "an ancestor with a higher quota can be the limit");
        assert_eq!(unused(&[quota(0.5, 0)], &[quota(0.75, 9000)]), 3.0, "the quota has changed");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn datagrams_that_overflow_a_socket_are_counted() {
        use std::net::UdpSocket;
        // The machine may have no IPv6.
        for ip in ["127.0.0.1:0", "[::1]:0"].into_iter().filter(|ip| UdpSocket::bind(ip).is_ok()) {
            let (receiver, sender) = (UdpSocket::bind(ip).unwrap(), UdpSocket::bind(ip).unwrap());
            let address = receiver.local_addr().unwrap();
            assert_eq!(udp_drops(address), Some(0));
            let overflows = |_| sender.send_to(&[0; 60_000], address).is_ok() && udp_drops(address) > Some(0);
            assert!((0..10_000).any(overflows), "{address}");
            assert_eq!(udp_drops(sender.local_addr().unwrap()), Some(0), "each socket has its own count");
        }
    }

    #[test]
    fn resource_usage_is_reported() {
        let before = usage();
        let files: Vec<_> = (0..10).map(|_| fs::File::open("/dev/null").unwrap()).collect();
        let after = usage();
        assert!(after.cpu_seconds.unwrap() > 0.0 && after.cpu_seconds >= before.cpu_seconds);
        assert!(after.max_fds.unwrap() > files.len() as u64);
        if cfg!(target_os = "linux") {
            assert!(after.resident_bytes.unwrap() > 1 << 20 && after.open_fds.unwrap() > files.len() as u64);
            assert!(memory_bytes() > after.resident_bytes.unwrap());
        }
        if let Some(resident_bytes) = after.resident_bytes {
            let used = sample_usage();
            assert!(used.cpu_ms > 0 && used.memory_bytes.abs_diff(resident_bytes) < resident_bytes / 2);
        }
        assert_eq!(resident_bytes("VmPeak:\t 9 kB\nVmRSS:\t    2048 kB\n"), Some(2 << 20));
        assert_eq!(resident_bytes("VmRSS: much"), None);
    }
}
