use super::*;
use crate::samples::{healthy, healthy_with_processes, process};
use crate::tests::check;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Rows are (size, free). A small volume must be reported before a node stops writing at 128 MiB free, but not while it
/// is nearly empty.
#[test]
fn volume_fill_thresholds() {
    use Level::{Problem, Warning};
    let rows = [
        (0, 0, None),
        (100 * GIB, 16 * GIB, None),
        (100 * GIB, 14 * GIB, Some(Warning)),
        (100 * GIB, 4 * GIB, Some(Problem)),
        (100 * GIB, 0, Some(Problem)),
        (GIB, 400 * MIB, None),
        (GIB, 300 * MIB, Some(Warning)),
        (GIB, 150 * MIB, Some(Problem)),
        (480 * MIB, 400 * MIB, None),
        (480 * MIB, 230 * MIB, Some(Warning)),
        (100 * MIB, 60 * MIB, None),
        (100 * MIB, 20 * MIB, Some(Problem)),
    ];
    for (size, free, expected) in rows {
        assert_eq!(volume_level(size, free), expected, "{free} of {size}");
    }
}

#[test]
fn full_volume_remedy_depends_on_role() {
    check(
        |it| it.nodes[2].process = Some(process(100 * GIB, 10 * GIB)),
        &[(
            Level::Warning,
            "the volume of storage node n3:1 has 10.0 GiB free, 10% of 100.0 GiB",
            "enlarge its volume, or add a storage node (`coffer node add`), or delete files, which frees space 30 days",
        )],
    );
    check(
        |it| it.members[1].process = Some(process(100 * GIB, GIB)),
        &[(
            Level::Problem,
            "metadata member m2:1 has 1.0 GiB free",
            "deleting files in Coffer frees no space there",
        )],
    );
    check(
        |it| it.gateway = Some(process(100 * GIB, GIB)),
        &[(Level::Problem, "gateway in use", "audit log")],
    );
}

#[test]
fn shared_volume_gives_one_finding() {
    check(
        |it| {
            for (at, member) in it.members.iter_mut().enumerate() {
                member.address = format!("localhost:{at}");
                member.process = Some(process(100 * GIB, 10 * GIB - at as u64));
            }
            it.nodes[0].address = "localhost:9".to_owned();
            it.nodes[0].process = Some(process(100 * GIB, 4 * GIB));
        },
        &[(
            Level::Problem,
            "metadata member localhost:0, metadata member localhost:1, metadata member localhost:2, storage node \
             localhost:9 has 4.0 GiB free",
            "node add",
        )],
    );
}

/// A configured capacity below the volume's size has its own thresholds.
#[test]
fn low_configured_capacity_is_reported() {
    let rows = [(840, None), (870, Some(Level::Warning)), (960, Some(Level::Problem))];
    for (used, expected) in rows {
        for mut status in [healthy(), healthy_with_processes()] {
            status.nodes[2].used_bytes = used;
            let found = capacities(&status);
            assert_eq!(found.first().map(|finding| finding.level), expected, "{used}: {found:?}");
        }
    }
    // The volume is the tighter limit, and has its own finding.
    let mut status = healthy_with_processes();
    (status.nodes[0].capacity_bytes, status.nodes[0].used_bytes) = (100 * GIB, 90 * GIB);
    status.nodes[0].process = Some(process(100 * GIB, 9 * GIB));
    assert_eq!(capacities(&status), []);
}

/// Rows are capacity, used bytes and free space on a volume of 500 bytes.
#[test]
fn space_is_limited_by_capacity_and_volume() {
    let space = |bytes, free_bytes| Some(Space { bytes, free_bytes });
    let rows = [
        (CAPACITY_NOT_SET, 100, Some(300), space(400, 300)),
        (150, 100, Some(300), space(150, 50)),
        (150, 100, None, space(150, 50)),
        (90, 100, Some(300), space(100, 0)),
        (CAPACITY_NOT_SET, 100, None, None),
        (0, 0, None, None),
    ];
    for (capacity_bytes, used_bytes, free, expected) in rows {
        let process = free.map(|free| process(500, free));
        let node = NodeStatus { capacity_bytes, used_bytes, process, ..NodeStatus::default() };
        assert_eq!(space_of_node(&node), expected, "{node:?}");
    }
}
