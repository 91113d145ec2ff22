//! The ways to alter one field of one response.

use std::collections::BTreeMap;
use std::sync::Arc;

use coffer_proto::v1 as pb;
use prost_types::field_descriptor_proto::{Label, Type};

use super::fixture::{Actor, Fixture};
use super::gateway::{Call, Hook};
use super::operations::Operation;
use super::run::{Effect, Run, Transcript};
use super::wire::{Message, Site, Value};

/// Retries that also get the altered response. After that the gateway is honest again, which best hides the tampering.
const RETRIES_ALTERED: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mutation {
    Drop,
    /// Flips a bit, adds one, or repeats an element of a list.
    Damage,
    /// Sets an integer to its maximum.
    Overflow,
    /// A genuine value from another user's folder.
    Foreign,
    /// A genuine value from another request of the same operation, or from elsewhere in the response.
    Swap,
    /// The genuine value from before the last key rotation.
    Stale,
}

pub(super) const ALL_MUTATIONS: &[Mutation] = &[
    Mutation::Drop,
    Mutation::Damage,
    Mutation::Overflow,
    Mutation::Foreign,
    Mutation::Swap,
    Mutation::Stale,
];

/// A recorded response, with the positions of its fields.
struct Recorded {
    call: Call,
    response: Message,
    count: usize,
    proofs: Arc<pb::Proofs>,
    sites: Vec<Site>,
}

/// The responses of one run, with an index of their values by type.
struct Responses {
    all: Vec<Recorded>,
    kinds: BTreeMap<String, Vec<(usize, usize)>>,
}

/// An operation by one actor, with the genuine responses from which replacement values are taken.
pub(super) struct Scenario {
    pub(super) operation: &'static Operation,
    pub(super) actor: Actor,
    pub(super) honest: Run,
    present: Responses,
    foreign: Responses,
    stale: Responses,
}

pub(super) struct Alteration<'a> {
    pub(super) scenario: &'a Scenario,
    pub(super) site: &'a Site,
    pub(super) mutation: Mutation,
    target: &'a Recorded,
}

impl Responses {
    fn of(transcript: Transcript) -> Self {
        let (mut all, mut kinds) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for (call, response, count) in transcript {
            let (proofs, sites) = (Arc::new(response.proofs()), response.sites());
            for (site_index, site) in sites.iter().enumerate() {
                kinds.entry(site.kind().to_owned()).or_default().push((all.len(), site_index));
            }
            all.push(Recorded { call, response, count, proofs, sites });
        }
        Self { all, kinds }
    }

    /// Finds the latest value of the site's type that differs from `honest`, preferably from the same field. Ignores
    /// responses after the first write, which differ between runs.
    fn find_replacement(&self, site: &Site, honest: Option<&Value>) -> Option<(&Value, &Recorded)> {
        let candidates = self.kinds.get(site.kind())?.iter().rev();
        let candidates = candidates.map(|(response, site_index)| {
            (&self.all[*response], &self.all[*response].sites[*site_index])
        });
        let preferred = candidates.clone().filter(|(_, it)| it.name() == site.name());
        preferred.chain(candidates).filter(|(from, _)| from.call.phase == 0).find_map(
            |(from, site)| {
                Some((from.response.get(site).filter(|value| Some(*value) != honest)?, from))
            },
        )
    }
}

impl Scenario {
    pub(super) async fn new(
        fixture: &Fixture,
        operation: &'static Operation,
        actor: Actor,
    ) -> Self {
        let (honest, present) = fixture.record(&fixture.present, operation, actor).await;
        let effect = honest.effect(&honest, &fixture.keys);
        assert_eq!(effect, None, "honest {} by {}: {honest:?}", operation.name, actor.user);
        let (_, foreign) =
            fixture.record(&fixture.present, operation, Actor { root: "/eve/work", ..actor }).await;
        let (_, stale) =
            fixture.record(&fixture.earlier, operation, Actor { remembers: false, ..actor }).await;
        let [present, foreign, stale] = [present, foreign, stale].map(Responses::of);
        Self { operation, actor, honest, present, foreign, stale }
    }

    /// All alterations, ordered by the number of preceding writes and then latest first, because the operation acts on
    /// the latest response.
    pub(super) fn alterations(&self) -> impl Iterator<Item = Alteration<'_>> {
        let mut targets: Vec<_> = self.present.all.iter().rev().collect();
        targets.sort_by_key(|target| target.call.phase);
        let sites = targets
            .into_iter()
            .flat_map(|target| target.sites.iter().map(move |site| (target, site)));
        sites.flat_map(move |(target, site)| {
            ALL_MUTATIONS.iter().map(move |&mutation| Alteration {
                scenario: self,
                site,
                mutation,
                target,
            })
        })
    }
}

impl Alteration<'_> {
    /// Whether the honest response has a value at this site.
    pub(super) fn is_present(&self) -> bool {
        self.target.response.get(self.site).is_some()
    }

    pub(super) fn applies(&self) -> bool {
        self.values().is_some()
    }

    /// Whether the target response precedes the first write, up to which every run sends the same requests.
    pub(super) fn is_before_changes(&self) -> bool {
        self.target.call.phase == 0
    }

    /// The altered `Message.field`. For a whole `Answer` this is its `oneof` branch, and for `ProvenLeaf.op` the field
    /// that holds the leaf.
    pub(super) fn field(&self) -> String {
        match self.target.response.get(self.site) {
            Some(Value::Message(it)) if it.name == "Answer" => {
                it.sites().pop().unwrap().name().to_owned()
            }
            _ if self.site.name() == "ProvenLeaf.op" => {
                self.site.path.rsplit('/').nth(1).unwrap().to_owned()
            }
            _ => self.site.name().to_owned(),
        }
    }

    /// The values that replace the honest one, and the response that proves them.
    fn values(&self) -> Option<(Vec<Value>, Option<&Recorded>)> {
        let Self { scenario, site, target, .. } = *self;
        let honest = target.response.get(site);
        let (value, from) = match (self.mutation, site.field.r#type()) {
            (Mutation::Drop, _) => return honest.map(|_| (Vec::new(), None)),
            (Mutation::Damage, _) => return Some((damaged(site, honest)?, None)),
            (Mutation::Overflow, Type::Uint32 | Type::Uint64) => {
                return Some((vec![Value::Number(u64::MAX)], None));
            }
            (Mutation::Overflow, _) | (_, Type::Bool) => return None,
            (Mutation::Swap, _) if honest.is_none() => return None,
            // A new machine cannot recognise stale state.
            (Mutation::Stale, _) if !scenario.actor.remembers => return None,
            (Mutation::Foreign, _) => scenario.foreign.find_replacement(site, honest)?,
            (Mutation::Swap, _) => scenario.present.find_replacement(site, honest)?,
            (Mutation::Stale, _) => {
                let from = scenario
                    .stale
                    .all
                    .iter()
                    .find(|it| it.call == target.call && it.call.phase == 0)?;
                (from.response.get(site).filter(|value| Some(*value) != honest)?, from)
            }
        };
        Some((vec![value.clone()], Some(from)))
    }

    /// Runs the operation with this alteration. None if it does not apply to the field, or if the request contains random values.
    pub(super) async fn run(&self, fixture: &Fixture) -> Option<(Option<Effect>, Run)> {
        let (values, from) = self.values()?;
        let (target, site) = (self.target.call.clone(), self.site.clone());
        let (proofs, mut remaining) =
            (from.map(|it| it.proofs.clone()), self.target.count + RETRIES_ALTERED);
        let hook: Hook = Box::new(move |call, response| {
            remaining = remaining.checked_sub(1).filter(|_| *call == target)?;
            let (mut response, mut values) = (response(), values.clone());
            if let ([Value::Message(value)], Some(proofs)) = (&mut values[..], &proofs) {
                response.adopt(value, proofs);
            }
            response.set(&site, values).then_some(response)
        });
        let Scenario { operation, actor, honest, .. } = self.scenario;
        let run = fixture.run(&fixture.present, operation, *actor, hook).await;
        run.altered_at.map(|_| (run.effect(honest, &fixture.keys), run))
    }
}

fn damaged(site: &Site, honest: Option<&Value>) -> Option<Vec<Value>> {
    Some(vec![match (honest, site.field.r#type()) {
        (Some(value), Type::Message) if site.field.label() == Label::Repeated => {
            return Some(vec![value.clone(); 2]);
        }
        (_, Type::Message) | (Some(_), Type::Bool) => return None,
        (Some(Value::Number(number)), _) => Value::Number(number + 1),
        (Some(Value::Bytes(bytes)), _) => {
            let (last, rest) = bytes.split_last()?;
            Value::Bytes([rest, &[last ^ 1]].concat().into())
        }
        (_, Type::Bytes | Type::String) => Value::Bytes(vec![b'1'; 16].into()),
        _ => Value::Number(1),
    }])
}
