//! System ops, which no user signs. Each has one function that returns whether the op was valid. An invalid op changes
//! nothing and is not logged.

use coffer_model::descriptor::{Link, Replaced, SignedDescriptor};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::NodeId;
use coffer_model::layout::Layout;
use coffer_model::log::{ClockReading, LogBody, NodeReport, SystemOp};
use coffer_model::merkle::Frontier;
use coffer_model::order::{Decision, Order};
use coffer_model::retention::STEPS_MAX;
use coffer_model::share::ShareProof;
use coffer_model::signing::{Domain, PublicKey, Signature};
use coffer_model::time::LogTime;

use crate::access::group;
use crate::apply::{append, cluster, collect, core_version, migration, prune, purge};
use crate::query::{log_time, policy};
use crate::retention::rules;
use crate::sessions;
use crate::state::{
    CORE_VERSION_ACCESS, CORE_VERSION_CHANGES, CORE_VERSION_FIRST, CORE_VERSION_HISTORY,
    CORE_VERSION_MAX, CORE_VERSION_REPLACEMENT, CORE_VERSION_RETENTION, CORE_VERSION_SESSIONS,
    InodeState, Layouts, OpRef, PREVIOUS_LAYOUTS_MAX, Suspension, load, meta,
};
use crate::tables::{Overlay, Table, TableError, Tables};

/// Applies a system op, and logs it if it is valid.
pub(crate) fn apply<T: Tables>(tables: &mut Overlay<T>, op: &SystemOp) -> Result<(), TableError> {
    let time = load(tables, Table::Meta, meta::TIME)?.unwrap_or(LogTime::ZERO);
    let current = core_version(tables)?;
    let applied_at = match op {
        SystemOp::Genesis { descriptor, layout } => {
            genesis(tables, descriptor, layout)?.then_some(time)
        }
        SystemOp::Tick { readings } => tick(tables, readings, time)?,
        SystemOp::NodeReport { report, signature } => {
            node_report(tables, report, signature)?.then_some(time)
        }
        SystemOp::CoreVersion { version } => {
            raise_core_version(tables, current, *version)?.then_some(time)
        }
        _ if current < CORE_VERSION_CHANGES => None,
        SystemOp::NextDescriptor { descriptor } => {
            next_descriptor(tables, descriptor, current)?.then_some(time)
        }
        SystemOp::NextLayout { layout } => next_layout(tables, layout)?.then_some(time),
        SystemOp::ShareProof { proof, signature } => {
            share_proof(tables, proof, signature)?.then_some(time)
        }
        SystemOp::Order { order: bytes, signatures } => {
            order(tables, bytes, signatures)?.then_some(time)
        }
        SystemOp::Purge { inode } => purge::step(tables, inode, time)?.then_some(time),
        _ if current < CORE_VERSION_HISTORY => None,
        SystemOp::TakeOver => migration::step(tables)?.then_some(time),
        _ if current < CORE_VERSION_RETENTION => None,
        SystemOp::Prune { inode, records } => prune::step(tables, inode, records)?.then_some(time),
        SystemOp::Collect { inode } => collect::step(tables, inode)?.then_some(time),
        SystemOp::FinishPurge { home, request: (sequence, index) } => {
            rules::finish(tables, home, OpRef { sequence: *sequence, index: *index })?
                .then_some(time)
        }
    };
    if let Some(time) = applied_at {
        let mut frontier: Frontier = load(tables, Table::Meta, meta::FRONTIER)?.unwrap_or_default();
        append(tables, &mut frontier, time, LogBody::System(op.clone()));
    }
    Ok(())
}

fn genesis<T: Tables>(
    tables: &mut Overlay<T>,
    descriptor: &[u8],
    layout: &[u8],
) -> Result<bool, TableError> {
    if tables.get(Table::Meta, meta::CLUSTER)?.is_some() {
        return Ok(false);
    }
    let Ok(signed) = decode::<SignedDescriptor>("descriptor", descriptor) else { return Ok(false) };
    let Ok((cluster, content)) = signed.verify_first(None) else { return Ok(false) };
    if Layout::verify(layout, &cluster, &content.administrators).is_err() {
        return Ok(false);
    }
    tables.put(Table::Meta, meta::CLUSTER, encode(&cluster));
    tables.put(Table::Meta, meta::DESCRIPTOR, descriptor.to_vec());
    tables.put(Table::Meta, meta::LAYOUT, layout.to_vec());
    tables.put(Table::Meta, meta::CORE_VERSION, encode(&CORE_VERSION_FIRST));
    Ok(true)
}

fn raise_core_version<T: Tables>(
    tables: &mut Overlay<T>,
    current: u32,
    version: u32,
) -> Result<bool, TableError> {
    let is_next = current > 0 && version == current + 1 && version <= CORE_VERSION_MAX;
    if is_next {
        tables.put(Table::Meta, meta::CORE_VERSION, encode(&version));
        if version == CORE_VERSION_SESSIONS {
            sessions::build_index(tables)?;
        }
    }
    Ok(is_next)
}

/// Advances log time to the median reading. Returns `None` if the readings are invalid or time would not advance.
fn tick<T: Tables>(
    tables: &mut Overlay<T>,
    readings: &[ClockReading],
    time: LogTime,
) -> Result<Option<LogTime>, TableError> {
    let Some((descriptor, cluster)) = cluster(tables)? else { return Ok(None) };
    if readings.len() > descriptor.members.len()
        || readings.len() <= descriptor.members.len() / 2
        || !readings.windows(2).all(|pair| pair[0].member < pair[1].member)
    {
        return Ok(None);
    }
    for reading in readings {
        let bytes = encode(&(reading.member, reading.time));
        let is_valid = descriptor.member_key(reading.member).is_some_and(|key| {
            key.verify(Domain::ClockReading, &cluster, &bytes, &reading.signature).is_ok()
        });
        if !is_valid {
            return Ok(None);
        }
    }
    let mut times: Vec<LogTime> = readings.iter().map(|reading| reading.time).collect();
    times.sort_unstable();
    let median = times[(times.len() - 1) / 2];
    if median <= time {
        return Ok(None);
    }
    if core_version(tables)? >= CORE_VERSION_RETENTION {
        rules::pause_after_jump(tables, time, median)?;
    }
    tables.put(Table::Meta, meta::TIME, encode(&median));
    Ok(Some(median))
}

fn node_report<T: Tables>(
    tables: &mut Overlay<T>,
    bytes: &[u8],
    signature: &Signature,
) -> Result<bool, TableError> {
    let Some((descriptor, cluster)) = cluster(tables)? else { return Ok(false) };
    let Ok(report) = decode::<NodeReport>("node report", bytes) else { return Ok(false) };
    let signed = descriptor
        .node_key(report.node)
        .is_some_and(|key| key.verify(Domain::NodeReport, &cluster, bytes, signature).is_ok());
    let previous: Option<NodeReport> = load(tables, Table::Nodes, report.node.as_bytes())?;
    if !signed || previous.is_some_and(|previous| previous.number >= report.number) {
        return Ok(false);
    }
    tables.put(Table::Nodes, report.node.as_bytes(), bytes.to_vec());
    Ok(true)
}

fn next_descriptor<T: Tables>(
    tables: &mut Overlay<T>,
    bytes: &[u8],
    current: u32,
) -> Result<bool, TableError> {
    let Some((previous, cluster)) = cluster(tables)? else { return Ok(false) };
    let Ok(signed) = decode::<SignedDescriptor>("descriptor", bytes) else { return Ok(false) };
    let Ok((next, link)) = signed.verify_link(&cluster, &previous) else { return Ok(false) };
    if let Link::Replacement(replaced) = link {
        if current < CORE_VERSION_REPLACEMENT {
            return Ok(false);
        }
        if let Replaced::Node { lost, new } = replaced
            && !replace_in_layout(tables, lost, new)?
        {
            return Ok(false);
        }
    }
    tables.put(Table::Descriptors, &next.number.to_be_bytes(), bytes.to_vec());
    tables.put(Table::Meta, meta::DESCRIPTOR_NUMBER, encode(&next.number));
    Ok(true)
}

/// Assigns a lost storage node's partitions, if any, to its replacement. The new node holds no chunks yet, so the
/// previous layout stays readable. Returns `false` if the layout cannot be changed, for example because too many
/// previous ones await retirement.
fn replace_in_layout<T: Tables>(
    tables: &mut Overlay<T>,
    lost: NodeId,
    new: NodeId,
) -> Result<bool, TableError> {
    let Some(layouts) = Layouts::load(tables)? else { return Ok(false) };
    match Layout::with_replaced(&layouts.signed[0], lost, new) {
        Ok(Some(_)) if layouts.previous().len() >= PREVIOUS_LAYOUTS_MAX => return Ok(false),
        Ok(Some(next)) => activate_layout(tables, &layouts, &next)?,
        // The lost node has no partitions. A later layout may assign some to the new one.
        Ok(None) => {}
        Err(_) => return Ok(false),
    }
    // Drop the lost node's address and its proof that it held its chunks.
    tables.delete(Table::Nodes, lost.as_bytes());
    tables.delete(Table::Proofs, lost.as_bytes());
    Ok(true)
}

fn next_layout<T: Tables>(tables: &mut Overlay<T>, signed: &[u8]) -> Result<bool, TableError> {
    let Some((descriptor, cluster)) = cluster(tables)? else { return Ok(false) };
    let Some(layouts) = Layouts::load(tables)? else { return Ok(false) };
    let Ok(next) = Layout::verify(signed, &cluster, &descriptor.administrators) else {
        return Ok(false);
    };
    let current = layouts.current();
    let is_valid_successor = current.version().checked_add(1) == Some(next.version())
        && current.partition_bits() == next.partition_bits()
        && next.nodes().iter().all(|node| descriptor.node_key(*node).is_some())
        && layouts.previous().len() < PREVIOUS_LAYOUTS_MAX;
    if !is_valid_successor {
        return Ok(false);
    }
    activate_layout(tables, &layouts, signed)?;
    Ok(true)
}

/// Makes a layout current. The one that it replaces becomes the newest previous layout.
fn activate_layout<T: Tables>(
    tables: &mut Overlay<T>,
    layouts: &Layouts,
    signed: &[u8],
) -> Result<(), TableError> {
    let position: u64 = load(tables, Table::Meta, meta::FEED)?.unwrap_or(0);
    tables.put(Table::Meta, meta::LAYOUT, signed.to_vec());
    tables.put(Table::Meta, meta::PREVIOUS_LAYOUTS, encode(&layouts.signed));
    tables.put(Table::Meta, meta::LAYOUT_SINCE, encode(&position));
    Ok(())
}

fn share_proof<T: Tables>(
    tables: &mut Overlay<T>,
    bytes: &[u8],
    signature: &Signature,
) -> Result<bool, TableError> {
    let Some((descriptor, cluster)) = cluster(tables)? else { return Ok(false) };
    let Some(layouts) = Layouts::load(tables)? else { return Ok(false) };
    let Ok(proof) = decode::<ShareProof>("share proof", bytes) else { return Ok(false) };
    let signed = descriptor
        .node_key(proof.node)
        .is_some_and(|key| key.verify(Domain::ShareProof, &cluster, bytes, signature).is_ok());
    let current = layouts.current();
    let position: u64 = load(tables, Table::Meta, meta::FEED)?.unwrap_or(0);
    let is_valid = signed
        && proof.layout == current.version()
        && proof.position <= position
        && current.all_holders().contains(&proof.node)
        && layouts.proven(tables, proof.node)?.is_none_or(|previous| previous < proof.position);
    if !is_valid {
        return Ok(false);
    }
    tables.put(Table::Proofs, proof.node.as_bytes(), bytes.to_vec());
    if !layouts.previous().is_empty() && all_nodes_have_proven(tables, &layouts)? {
        tables.delete(Table::Meta, meta::PREVIOUS_LAYOUTS);
    }
    Ok(true)
}

/// Whether every node of the current layout has proven that it holds its chunks from before that layout was activated.
fn all_nodes_have_proven(tables: &impl Tables, layouts: &Layouts) -> Result<bool, TableError> {
    for node in layouts.current().all_holders() {
        if layouts.proven(tables, node)?.is_none_or(|position| position < layouts.since) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The core version that introduced this kind of administrative order.
pub const fn decision_min_core_version(decision: &Decision) -> u32 {
    match decision {
        Decision::Retention { .. } | Decision::Quota { .. } | Decision::Invite { .. } => 0,
        Decision::Suspend { .. } => CORE_VERSION_ACCESS,
        Decision::PurgeHold { .. } | Decision::DefaultRule { .. } => CORE_VERSION_RETENTION,
    }
}

fn order<T: Tables>(
    tables: &mut Overlay<T>,
    bytes: &[u8],
    signatures: &[(PublicKey, Signature)],
) -> Result<bool, TableError> {
    let Some((descriptor, cluster)) = cluster(tables)? else { return Ok(false) };
    let Ok(order) = decode::<Order>("order", bytes) else { return Ok(false) };
    // Members of the previous release cannot decode this kind of order and ignore it, so all members must.
    if core_version(tables)? < decision_min_core_version(&order.what) {
        return Ok(false);
    }
    let last: u64 = load(tables, Table::Meta, meta::ORDER_NUMBER)?.unwrap_or(0);
    if last.checked_add(1) != Some(order.number)
        || !descriptor.approves(Domain::Order, &cluster, bytes, signatures)
    {
        return Ok(false);
    }
    match order.what {
        Decision::Retention { ms } => tables.put(Table::Meta, meta::RETENTION, encode(&ms)),
        Decision::PurgeHold { ms } => tables.put(Table::Meta, meta::PURGE_HOLD, encode(&ms)),
        Decision::DefaultRule { rule } => {
            if rule.as_ref().is_some_and(|rule| rule.steps.len() > STEPS_MAX) {
                return Ok(false);
            }
            if rule != rules::default_rule(tables)? {
                tables.put(Table::Meta, meta::DEFAULT_RULE, encode(&rule));
                rules::pause(tables, log_time(tables)?.plus_ms(policy(tables)?.hold_ms))?;
            }
        }
        Decision::Quota { home, bytes } => {
            let (table, key) = match &home {
                Some(home) => (Table::Quotas, home.as_bytes().as_slice()),
                None => (Table::Meta, meta::QUOTA),
            };
            if let Some(home) = home {
                let state: Option<InodeState> = load(tables, Table::Inodes, home.as_bytes())?;
                if state.is_none_or(|state| state.home != home) {
                    return Ok(false);
                }
            }
            match bytes {
                Some(bytes) => tables.put(table, key, encode(&bytes)),
                None => tables.delete(table, key),
            }
        }
        Decision::Invite { invite, expires } => {
            tables.put(Table::Invites, invite.as_bytes(), encode(&expires));
        }
        Decision::Suspend { principal, suspended } => {
            // Groups have no sessions, so only users can be suspended.
            let is_user = tables.get(Table::Principals, principal.as_bytes())?.is_some()
                && group(tables, &principal)?.is_none();
            if !is_user {
                return Ok(false);
            }
            let frontier: Frontier = load(tables, Table::Meta, meta::FRONTIER)?.unwrap_or_default();
            let previous: Option<Suspension> =
                load(tables, Table::Suspended, principal.as_bytes())?;
            let at =
                previous.filter(|_| !suspended).map_or(frontier.size(), |previous| previous.at);
            let suspension = Suspension { is_suspended: suspended, at };
            tables.put(Table::Suspended, principal.as_bytes(), encode(&suspension));
        }
    }
    tables.put(Table::Meta, meta::ORDER_NUMBER, encode(&order.number));
    Ok(true)
}
