//! The process's memory usage and cgroup limit.
//!
//! The kernel kills a process that exceeds its cgroup's limit, so caches are scaled to fit ([`cache_bytes`]).

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Caches have their full size if the cgroup memory limit is at least this large.
const MEMORY_FOR_FULL_CACHES_BYTES: u64 = 1 << 30;
/// A cache never shrinks below its full size divided by this.
const SHRINK_FACTOR_MAX: u64 = 8;

/// Scales a cache's `standard` size, in bytes, down if the cgroup limit is below 1 GiB.
pub fn cache_bytes(standard: usize) -> usize {
    scale_to_limit(standard, limit_bytes())
}

fn scale_to_limit(standard: usize, limit: Option<u64>) -> usize {
    let Some(limit) = limit.filter(|limit| *limit < MEMORY_FOR_FULL_CACHES_BYTES) else {
        return standard;
    };
    let full_size = u64::try_from(standard).unwrap_or(u64::MAX);
    let proportional_size =
        u128::from(full_size) * u128::from(limit) / u128::from(MEMORY_FOR_FULL_CACHES_BYTES);
    let size =
        u64::try_from(proportional_size).unwrap_or(full_size).max(full_size / SHRINK_FACTOR_MAX);
    usize::try_from(size).unwrap_or(standard)
}

/// The process's cgroup memory limit in bytes, if any. See "Memory" in the kernel's `cgroup-v1` and `cgroup-v2`
/// documentation.
pub fn limit_bytes() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(Path::new("/sys/fs/cgroup"), &groups)
}

/// The smallest limit of the cgroups in `groups` and their ancestors. In a container, the process's own cgroup is often
/// mounted at the root regardless of its path.
fn cgroup_limit(mount_point: &Path, groups: &str) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        let (_, controllers_and_path) = line.split_once(':')?;
        let (controllers, path) = controllers_and_path.split_once(':')?;
        let (root, file) = if controllers.is_empty() {
            (mount_point.to_owned(), "memory.max")
        } else if controllers.split(',').any(|it| it == "memory") {
            (mount_point.join("memory"), "memory.limit_in_bytes")
        } else {
            return None;
        };
        let cgroup_dir = root.join(path.trim_start_matches('/'));
        cgroup_dir
            .ancestors()
            .take_while(|group| group.starts_with(&root))
            .filter_map(|group| read_limit(&group.join(file)))
            .min()
    });
    limits.min()
}

fn read_limit(file: &PathBuf) -> Option<u64> {
    // `max` or a huge value means no limit.
    let bytes: u64 = fs::read_to_string(file).ok()?.trim().parse().ok()?;
    (bytes < 1 << 60).then_some(bytes)
}

/// The resident set of this process, in bytes, as the kernel counts it (it may lag by a few pages
/// per core).
pub fn resident_bytes() -> io::Result<u64> {
    parse_resident(&fs::read_to_string("/proc/self/status")?).ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "/proc/self/status has no VmRSS in kB")
    })
}

/// Parses `VmRSS` from `/proc/self/status`. `statm` is not used, because it would require the page size.
fn parse_resident(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

#[cfg(test)]
mod tests {

    use super::*;

    type Files<'a> = &'a [(&'a str, &'a str)];

    /// Covers cgroup v1 and v2 layouts, as seen from the host and from a container.
    #[test]
    fn smallest_cgroup_limit_applies() {
        let cases: &[(Files<'_>, &str, Option<u64>)] = &[
            (
                &[("memory.max", "max"), ("pod/memory.max", "800"), ("pod/a/memory.max", "900")],
                "0::/pod/a\n",
                Some(800),
            ),
            (&[("memory.max", "700")], "0::/not/seen/in/here\n", Some(700)),
            (&[("memory.max", "max")], "0::/\n", None),
            (
                &[
                    ("memory/memory.limit_in_bytes", "9223372036854771712"),
                    ("memory/docker/x/memory.limit_in_bytes", "600"),
                ],
                "5:cpu:/docker/x\n4:memory:/docker/x\n0::/\n",
                Some(600),
            ),
            (
                &[("memory/memory.limit_in_bytes", "9223372036854771712")],
                "4:hugetlb,memory:/\n",
                None,
            ),
            (&[("memory.max", "no number")], "0::/\n", None),
            (&[], "", None),
            (&[("memory.max", "5")], "garbage\n:\n::\n", Some(5)),
        ];
        for (files, groups, expected) in cases {
            let mount_point = tempfile::tempdir().unwrap();
            for (path, text) in *files {
                let path = mount_point.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, format!("{text}\n")).unwrap();
            }
            assert_eq!(cgroup_limit(mount_point.path(), groups), *expected, "{groups:?}");
        }
    }

    #[test]
    fn cache_size_scales_down_to_floor() {
        for (limit, expected) in [
            (None, 64 << 20),
            (Some(2 << 30), 64 << 20),
            (Some(512 << 20), 32 << 20),
            (Some(1 << 20), 8 << 20),
            (Some(0), 8 << 20),
        ] {
            assert_eq!(scale_to_limit(64 << 20, limit), expected, "{limit:?}");
        }
    }

    #[test]
    fn parses_resident_set_size() {
        for (status, expected) in [
            ("Name:\tx\nVmRSS:\t   1204 kB\nThreads:\t1\n", Some(1204 * 1024)),
            ("VmRSS:\t 12 pages\n", None),
            ("VmRSS:\t99999999999999999999 kB\n", None),
            ("", None),
        ] {
            assert_eq!(parse_resident(status), expected, "{status:?}");
        }
        assert!(resident_bytes().unwrap() > 100 * 1024);
    }
}
