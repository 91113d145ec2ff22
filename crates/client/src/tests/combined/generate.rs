//! Turns a seed into a script. It consults only the model, so a seed gives the same script whatever the engine does.

use std::collections::{BTreeMap, BTreeSet};

use super::history::History;
use super::model::{GROUPS, Id, NAMES, Name, PUBLIC, Path, USERS, join, show};
use super::operations::{Step, TEMPLATES};
use super::predict::{Expect, predict};

/// Random steps in a script.
const STEPS: usize = 30;
/// Attempts to fill in a template so that the step is allowed.
const ATTEMPTS: usize = 20;
/// Step sequences that random steps rarely form. Every third script starts with a restricted folder in a share and two
/// of these.
const RESTRICTION_SCENARIOS: [&str; 5] = [
    "mv /HOME/a/NAME HIDDEN; put MOVED; rollback /HOME/a MOMENT",
    "rm /HOME/a/c; undelete OLD; undelete OLD",
    "cp SECRET NEW; cp /HOME/a/c NEW",
    "cp-mv /HOME/b /HOME/a/c/NAME NAME",
    "cp-rm /HOME/b HIDDEN",
];
/// Local trees for `sync`.
const FILES: [&str; 5] = ["a", "a,b", "a/a,b", "a/b,b/a", "c/a/b,a"];

pub(super) fn script(seed: u64) -> Vec<Step> {
    let random = Random(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof());
    let home = if seed.is_multiple_of(2) { "ann" } else { "team" };
    let mut generator =
        Generator { random, home, history: History::new(), script: Vec::new(), last: None };
    generator.add(Some("ann"), "create team");
    generator.add(Some("ann"), "add team bob MEMBERSHIP");
    generator.add(Some("cy"), "create crew");
    generator.add(Some("cy"), "add crew USER MEMBERSHIP");
    generator.add(Some("ann"), &format!("sync /{home}/a FILES"));
    generator.add(Some("ann"), &format!("sync /{home}/b FILES"));
    let start = generator.script.len();
    if seed % 3 == 1 {
        let setup =
            "sync /HOME/a/c a; share /HOME/a GUEST ROLE; restrict /HOME/a/c; sync /HOME/a/c FILES";
        let sequences = [(); 2].map(|()| generator.random.pick(RESTRICTION_SCENARIOS).unwrap());
        for template in [setup].iter().chain(&sequences).flat_map(|steps| steps.split("; ")) {
            generator.add(Some("ann"), &template.replace("HOME", home));
        }
    }
    let templates: Vec<&str> =
        TEMPLATES.iter().flat_map(|(weight, text)| [*text].repeat(*weight)).collect();
    for _ in generator.script.len() - start..STEPS {
        let template = generator.random.pick(templates.iter()).unwrap();
        generator.add(None, template);
    }
    if seed % 4 >= 2 {
        generator.add(Some("ann"), "expire");
    }
    // Checks are slow, so each script ends by checking only two users.
    let now = generator.history.now();
    let guests = USERS[1..].iter().flat_map(|user| [*user].repeat(now.roots(user).len()));
    for user in [Some("ann"), generator.random.pick(guests)] {
        generator.add(user, "past MOMENT");
        generator.add(user, "check");
    }
    let Generator { mut script, last, .. } = generator;
    script.extend(last.map(|text| next_step(&script, &text)));
    script
}

pub(super) fn check_all_users(script: &mut Vec<Step>) {
    for user in USERS {
        script.push(next_step(script, &format!("{user} check")));
    }
}

fn next_step(script: &[Step], text: &str) -> Step {
    Step::parse(&format!("{} {text}", script.last().map_or(1, |step| step.label + 1)))
}

struct Random(blake3::OutputReader);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        let mut bytes = [0; 2];
        self.0.fill(&mut bytes);
        usize::from(u16::from_le_bytes(bytes)) % bound
    }

    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> Option<T> {
        let mut choices: Vec<T> = choices.into_iter().collect();
        (!choices.is_empty()).then(|| choices.swap_remove(self.below(choices.len())))
    }
}

struct Generator {
    random: Random,
    /// Most steps work in this home.
    home: Name,
    history: History,
    script: Vec<Step>,
    /// A step with an unspecified effect, which runs after the final checks.
    last: Option<String>,
}

impl Generator {
    fn add(&mut self, user: Option<Name>, template: &str) {
        let may_fail = self.random.below(6) == 0;
        let mut paths = BTreeMap::new();
        for _ in 0..ATTEMPTS {
            let user = user.or_else(|| self.random.pick(USERS)).unwrap();
            let paths = paths.entry(user).or_insert_with(|| self.history.now().paths(user));
            let words: Option<Vec<String>> =
                template.split(' ').map(|word| self.fill(paths, word)).collect();
            let Some(words) = words else { continue };
            let text = format!("{user} {}", words.join(" "));
            let step = next_step(&self.script, &text);
            let state = match predict(&self.history, &step) {
                (Expect::Unspecified, _) => {
                    // Prefer a rollback as the final step: it has the most ways to fail halfway.
                    if self.last.is_none() || step.verb() == "rollback" {
                        self.last = Some(text);
                    }
                    continue;
                }
                (Expect::Rejection | Expect::Either, _) if !may_fail => continue,
                (Expect::Rejection, _) => self.history.unchanged(&step),
                (_, state) => state,
            };
            self.history.push(state);
            self.script.push(step);
            return;
        }
    }

    fn fill(&mut self, paths: &BTreeSet<(Path, Id)>, word: &str) -> Option<String> {
        let Self { random, history, home, .. } = self;
        let now = history.now();
        let anywhere = random.below(12) == 0;
        // Only `publish` manages the public folder itself.
        let fits = |path: &Path| (anywhere || path[0] == *home) && path.last() != Some(&PUBLIC);
        let live = || paths.iter().filter(|(path, _)| fits(path));
        let folders = || live().filter(|(_, id)| now.is_folder(*id)).map(|(path, _)| path);
        let restricted = || live().filter(|(_, id)| now.is_restricted(*id));
        Some(match word {
            "USER" => random.pick(USERS)?.to_owned(),
            "GUEST" => random.pick(&USERS[1..])?.to_string(),
            "GROUP" => random.pick(GROUPS)?.to_owned(),
            "PRINCIPAL" => random.pick(USERS.into_iter().chain(GROUPS))?.to_owned(),
            "ROLE" => random.pick(["reader", "writer", "writer", "admin"])?.to_owned(),
            "MEMBERSHIP" => random.pick(["writer", "admin"])?.to_owned(),
            "NAME" => random.pick(NAMES)?.to_owned(),
            "FILES" => random.pick(FILES)?.to_owned(),
            "MOMENT" => {
                format!("@{}", random.pick((5..=now.label).filter(|time| now.keeps(*time)))?)
            }
            "FOLDER" => show(random.pick(folders())?),
            "NEW" => show(&join(random.pick(folders())?, random.pick(NAMES)?)),
            "SECRET" => show(&random.pick(restricted())?.0),
            "MOVED" => {
                let has_arrived = |id: &Id| now.ancestry(*id).any(|id| now.items[id].arrived > 0);
                show(&random.pick(restricted().filter(|(_, id)| has_arrived(id)))?.0)
            }
            "HIDDEN" => {
                let (folder, _) = random.pick(restricted().filter(|(_, id)| now.is_folder(*id)))?;
                show(&join(folder, random.pick(NAMES)?))
            }
            "OLD" => show(random.pick(history.paths.iter().filter(|path| fits(path)))?),
            "ITEM" => {
                // Prefer folders and shares, where features interact.
                let weight =
                    |id| 1 + usize::from(now.is_folder(id)) + usize::from(now.list(id).is_some());
                let items = live().filter(|(path, _)| path.len() > 1);
                show(random.pick(items.flat_map(|(path, id)| vec![path; weight(*id)]))?)
            }
            "ROW" => {
                let rows = now.ids().filter_map(|id| Some((now.items[id].removed?, now.path(id))));
                let (time, path) = random.pick(rows.filter(|(_, path)| fits(path)))?;
                format!("{} @{}", show(&path), history.states[time].label)
            }
            literal if literal.ends_with("/NAME") => literal.replace("NAME", random.pick(NAMES)?),
            literal => literal.to_owned(),
        })
    }
}
