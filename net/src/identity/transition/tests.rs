//! Every order in which the files of two rotations, restarts and absences can reach up to three members.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::identity::{Authority, CertificateRole, drop_authority, new_authority, new_cluster};

/// A member's state. A stage is a position in [`Model::stages`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Member {
    /// The stage of its files.
    files: usize,
    /// The stage whose certificate it presents.
    presents: usize,
    /// The CAs that it trusts, as positions in [`Model::authorities`].
    trusts: Vec<usize>,
}

/// Runs the real decisions on real certificates. It remembers their results, since checking signatures is slow.
#[derive(Default)]
struct Model {
    /// A node's identity after each change of the secret.
    stages: Vec<Identity>,
    authorities: Vec<CertificateDer<'static>>,
    /// A member that has just started with the files of each stage.
    started: Vec<Member>,
    accepts: BTreeMap<(Vec<usize>, usize), bool>,
    needs_trial: BTreeMap<Member, bool>,
    steps: BTreeMap<(Member, BTreeSet<usize>, bool), (Member, bool)>,
}

impl Model {
    fn new(stages: Vec<Identity>) -> Self {
        let authorities = stages.iter().flat_map(|stage| stage.authorities().to_vec()).collect();
        let model = Self { stages, authorities, ..Self::default() };
        let started = model.stages.iter().enumerate().map(|(files, stage)| model.member_with(files, stage));
        Self { started: started.collect(), ..model }
    }

    fn member_with(&self, files: usize, identity: &Identity) -> Member {
        let position = |authority| self.authorities.iter().position(|known| known == authority).unwrap();
        let presents = self.stages.iter().position(|stage| stage.chain() == identity.chain()).unwrap();
        Member { files, presents, trusts: identity.authorities().iter().map(position).collect() }
    }

    fn started_with(&self, files: usize) -> Member {
        self.started[files].clone()
    }

    fn identity_of(&self, member: &Member) -> Identity {
        let trusted = member.trusts.iter().map(|at| self.authorities[*at].clone());
        self.stages[member.presents].with_authorities(trusted.collect())
    }

    fn accepts(&mut self, member: &Member, stage: usize) -> bool {
        let key = (member.trusts.clone(), stage);
        if !self.accepts.contains_key(&key) {
            let verdict = tls::is_trusted(&self.identity_of(member), &self.stages[stage].chain());
            self.accepts.insert(key.clone(), verdict);
        }
        self.accepts[&key]
    }

    fn can_connect(&mut self, one: &Member, other: &Member) -> bool {
        self.accepts(one, other.presents) && self.accepts(other, one.presents)
    }

    /// The member after one step beside `others`, which are up. Checks what must hold for every step.
    fn step(&mut self, member: &Member, others: &[Member]) -> Member {
        let connected = Vec::from_iter(others.iter().filter(|other| self.can_connect(member, other)));
        if !self.needs_trial.contains_key(member) {
            let trial = self.identity_of(member).trial_identity_for(&self.stages[member.files]);
            self.needs_trial.insert(member.clone(), trial.is_some());
        }
        let is_refused =
            self.needs_trial[member] && connected.iter().any(|other| !self.accepts(other, member.files));

        let key = (member.clone(), connected.iter().map(|other| other.presents).collect(), is_refused);
        if !self.steps.contains_key(&key) {
            let address = ([127, 0, 0, 1], 1).into();
            let certificate = |stage: &usize| MemberCertificate {
                id: 2,
                address,
                is_reconnecting: false,
                chain: self.stages[*stage].chain(),
            };
            let certificates = Vec::from_iter(key.1.iter().map(certificate));
            let step =
                self.identity_of(member).step_towards(&self.stages[member.files], &certificates, is_refused);
            let next = step.identity.map_or(member.clone(), |next| self.member_with(member.files, &next));
            self.steps.insert(key.clone(), (next, is_refused || !step.outdated_members.is_empty()));
        }
        let (next, names_a_member) = self.steps[&key].clone();

        assert_eq!(names_a_member, next != self.started_with(member.files), "{member:?} beside {others:?}");
        for other in connected {
            assert!(self.can_connect(&next, other), "{member:?} becomes {next:?}, and loses {other:?}");
        }
        next
    }

    /// Checks that members with the same files arrive within three rounds, one for each row of the module's table.
    fn check_convergence(&mut self, mut members: Vec<Member>) {
        let before = members.clone();
        for at in (0..members.len()).cycle().take(3 * members.len()) {
            let member = members.remove(at);
            let next = self.step(&member, &members);
            members.insert(at, next);
        }
        let arrived = self.started_with(members[0].files);
        assert!(members.iter().all(|member| *member == arrived), "{before:?} ends as {members:?}");
    }

    /// Visits every state that a cluster of this size can reach, and returns their number.
    fn explore(&mut self, size: usize) -> usize {
        let mut open = vec![vec![self.started_with(0); size]];
        let mut seen = BTreeSet::from_iter(open.clone());
        while let Some(members) = open.pop() {
            if members.iter().all(|member| member.files == members[0].files) {
                self.check_convergence(members.clone());
            }

            for at in 0..size {
                let mut others = members.clone();
                let member = others.remove(at);

                // The member restarts, gets any later files, or takes a step while any of the others are down.
                let mut successors = vec![self.started_with(member.files)];
                successors.extend(
                    (member.files + 1..self.stages.len()).map(|files| Member { files, ..member.clone() }),
                );
                for from in 0..=others.len() {
                    successors.extend((from..=others.len()).map(|to| self.step(&member, &others[from..to])));
                }

                for successor in successors {
                    let mut next = [others.as_slice(), &[successor]].concat();
                    next.sort();
                    if seen.insert(next.clone()) {
                        open.push(next);
                    }
                }
            }
        }
        seen.len()
    }
}

fn issue(authority: &Authority) -> Identity {
    authority.issue(&CertificateRole::Node(1)).unwrap()
}

#[test]
fn two_rotations_converge_in_every_order_and_no_step_disconnects_a_member() {
    let dir = tempfile::tempdir().unwrap();
    new_cluster(dir.path()).unwrap();
    let mut stages = vec![issue(&Authority::load(dir.path()).unwrap())];
    for change in [new_authority, drop_authority, new_authority, drop_authority] {
        change(dir.path()).unwrap();
        stages.push(issue(&Authority::load(dir.path()).unwrap()));
    }

    let mut model = Model::new(stages.clone());
    let states = [1, 2].map(|size| model.explore(size));
    assert!(states[1] > 100, "{states:?}");

    // Three members have too many states for all stages at once: they get one rotation in steps, and two whole ones.
    for chosen in [[0, 1, 2], [0, 2, 4]] {
        Model::new(chosen.map(|stage| stages[stage].clone()).into()).explore(3);
    }
}

/// The replacement of a lost secret has the name of the old CA, and no signature from it.
#[test]
fn an_unrelated_ca_of_the_same_name_is_taken_over_in_every_order() {
    let lost = Authority::new().unwrap();
    let replacement = Authority::named(lost.cluster()).unwrap();
    Model::new(vec![issue(&lost), issue(&replacement)]).explore(3);
}
