//! Statements: facts about the whole cluster, which belong to no router and outlive the one that made them.
//!
//! Every router keeps all of them. Of two statements about the same thing, the one with the higher version counts, in whatever order
//! they arrive. Taking one back is a statement too, so what was deleted does not return with a host that was away.
//!
//! A router that was told of an operator takes only what the operator has signed. Any other router takes all statements: so the routers
//! of a running cluster can be admitted before the first of them is told.

use std::collections::BTreeMap;

use blake2::{Blake2s256, Digest as _};
use serde::{Deserialize, Serialize};

use crate::codec::{self, Blob};
use crate::directory::Merge;
use crate::facts::{self, Fact, FactKey};
use crate::identity::{Identity, Scheme};
use crate::peer::PeerName;
use crate::record::Signature;

/// The most bytes of all statements together. They fit into one message, and are enough to admit 30,000 routers.
const SIZE_LIMIT: usize = 6 << 20;
/// About what a statement needs besides its id and its value, in bytes.
const OVERHEAD: usize = 128;

/// A public signing key.
type PublicKey = [u8; 32];

/// Whether the operator lets the router with this signing key belong to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Membership {
    /// It may join.
    Admitted,
    /// It is shut out for ever. Its machine can return only with a new key.
    Expelled,
}

impl Fact for Membership {
    const KIND: u16 = 0xff02;
    type Id = PublicKey;
}

impl Membership {
    /// Makes the operator's statement about a router. An expulsion has the higher version.
    pub fn of(self, router: &PublicKey, operator: &Identity) -> Statement {
        Statement::new(router, Some(&self), u64::from(self == Self::Expelled)).signed(operator)
    }
}

/// One fact about the cluster, or its deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    key: FactKey,
    version: u64,
    value: Option<Blob>,
    operator: Option<(PublicKey, Signature)>,
}

impl Statement {
    /// States a fact; `None` takes it back. It replaces all statements with the same id and a lower version.
    pub fn new<F: Fact>(id: &F::Id, fact: Option<&F>, version: u64) -> Self {
        Self { key: FactKey::new::<F>(id), version, value: fact.map(facts::encode), operator: None }
    }

    /// Adds the signature of an operator.
    #[must_use]
    pub fn signed(self, operator: &Identity) -> Self {
        let signature = Signature::new(operator, &self.signed_bytes());
        Self { operator: Some((*operator.signing_key(), signature)), ..self }
    }

    fn signed_bytes(&self) -> Vec<u8> {
        codec::encode(&("weft statement", &self.key, self.version, &self.value))
    }

    /// Returns the id and the fact, which is `None` for a deletion. Returns nothing if the statement is of another kind.
    pub fn read<F: Fact>(&self) -> Option<(F::Id, Option<F>)> {
        Some((self.key.id::<F>()?, self.value.as_ref().and_then(facts::decode)))
    }

    /// The bytes that [`Statement::decode`] reads.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Reads a statement; `None` if the bytes are none. Its signature is verified when a mesh takes it.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode::<Self, SIZE_LIMIT>(bytes).ok()
    }

    fn signer(&self) -> Option<PublicKey> {
        self.operator.map(|(key, _)| key)
    }

    /// Orders the statements about one thing. The value decides between equal versions.
    fn rank(&self) -> (u64, &Option<Blob>) {
        (self.version, &self.value)
    }

    fn size(&self) -> usize {
        OVERHEAD + self.key.id.0.len() + self.value.as_ref().map_or(0, |value| value.0.len())
    }

    fn hash(&self) -> u128 {
        let digest: [u8; 32] = Blake2s256::digest(self.encode()).into();
        u128::from_le_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
    }
}

/// All statements that a router knows.
#[derive(Debug)]
pub struct Statements {
    scheme: Scheme,
    /// Whose statements this router obeys. None: everybody's.
    operator: Option<PublicKey>,
    /// The newest statement of each signer about each thing.
    newest: BTreeMap<(FactKey, Option<PublicKey>), Statement>,
    /// The hashes of all of them, combined by XOR.
    hash: u128,
    size: usize,
}

impl Statements {
    /// Begins with the statements of the last run, without those that the operator has not signed.
    pub(crate) fn new(scheme: Scheme, operator: Option<PublicKey>, saved: Vec<Statement>) -> Self {
        let mut statements = Self { scheme, operator, newest: BTreeMap::new(), hash: 0, size: 0 };
        for statement in saved {
            if statements.obeys(&statement) {
                statements.keep(statement);
            }
        }
        statements
    }

    /// Whether an operator decides about the cluster.
    pub fn has_operator(&self) -> bool {
        self.operator.is_some()
    }

    /// Whether this router obeys whoever has made a statement.
    pub fn obeys(&self, statement: &Statement) -> bool {
        self.operator.is_none() || self.operator == statement.signer()
    }

    /// Returns all statements, to be saved or sent.
    pub fn iter(&self) -> impl Iterator<Item = &Statement> {
        self.newest.values()
    }

    /// Returns the facts of one kind that are in force.
    pub fn all<F: Fact>(&self) -> impl Iterator<Item = (F::Id, F)> {
        let mut winners: BTreeMap<&FactKey, &Statement> = BTreeMap::new();
        for statement in self.of_kind(F::KIND) {
            let winner = winners.entry(&statement.key).or_insert(statement);
            if statement.rank() > winner.rank() {
                *winner = statement;
            }
        }
        winners.into_values().filter_map(Statement::read::<F>).filter_map(|(id, fact)| Some((id, fact?)))
    }

    /// Takes a statement that is made at this router, and returns it if it is new. One that nobody has signed gets a higher version
    /// than all others about the same thing, because clocks may be wrong.
    pub(crate) fn state(&mut self, mut statement: Statement) -> Result<Option<Statement>, &'static str> {
        if !self.obeys(&statement) {
            return Err("the statement is not signed by the operator of this cluster");
        }
        if let Some(highest) = self.winner(&statement.key).filter(|_| statement.operator.is_none()) {
            statement.version = statement.version.max(highest.version.saturating_add(1));
        }
        match self.merge(&statement) {
            Merge::Newer => Ok(Some(statement)),
            Merge::Known => Ok(None),
            Merge::Refused => {
                Err("the statement was altered, or the cluster has no room for more than 6 MiB of them")
            }
        }
    }

    /// Whether what a statement says is in force, by itself or by another one.
    pub fn agree_with(&self, statement: &Statement) -> bool {
        self.winner(&statement.key).is_some_and(|winner| winner.value == statement.value)
    }

    fn winner(&self, key: &FactKey) -> Option<&Statement> {
        let from_key = self.newest.range((key.clone(), None)..).map(|(_, statement)| statement);
        from_key.take_while(|statement| statement.key == *key).max_by_key(|statement| statement.rank())
    }

    fn of_kind(&self, kind: u16) -> impl Iterator<Item = &Statement> {
        let from_kind = self.newest.range((FactKey::first(kind), None)..).map(|(_, statement)| statement);
        from_kind.take_while(move |statement| statement.key.kind == kind)
    }

    pub(crate) fn hash(&self) -> u128 {
        self.hash
    }

    /// Keeps the statements that say something new, and returns them. Also returns whether one was refused; the rest is ignored then.
    pub(crate) fn merge_all(&mut self, statements: Vec<Statement>) -> (Vec<Statement>, bool) {
        let mut new = Vec::new();
        for statement in statements {
            match self.merge(&statement) {
                Merge::Newer => new.push(statement),
                Merge::Known => {}
                Merge::Refused => return (new, true), // Each signature costs time, and who sends a forged one sends more.
            }
        }
        (new, false)
    }

    /// Keeps a statement if it says something new.
    fn merge(&mut self, statement: &Statement) -> Merge {
        let known = self.newest.get(&(statement.key.clone(), statement.signer()));
        if !self.obeys(statement) || known.is_some_and(|known| known.rank() >= statement.rank()) {
            return Merge::Known;
        }
        let has_room = self.size + statement.size() <= SIZE_LIMIT + known.map_or(0, Statement::size);
        let is_genuine = statement
            .operator
            .is_none_or(|(key, signature)| signature.verifies(self.scheme, &key, &statement.signed_bytes()));
        if !has_room || !is_genuine {
            return Merge::Refused;
        }
        self.keep(statement.clone());
        Merge::Newer
    }

    fn keep(&mut self, statement: Statement) {
        self.hash ^= statement.hash();
        self.size += statement.size();
        if let Some(old) = self.newest.insert((statement.key.clone(), statement.signer()), statement) {
            self.hash ^= old.hash();
            self.size -= old.size();
        }
    }

    /// What the operator says about the router with this signing key.
    fn membership(&self, router: &PublicKey) -> Option<Membership> {
        self.newest.get(&(FactKey::new::<Membership>(router), self.operator))?.read()?.1
    }

    /// Whether the holder of this signing key belongs to the cluster.
    pub(crate) fn admits(&self, router: &PublicKey) -> bool {
        self.operator.is_none() || self.membership(router) == Some(Membership::Admitted)
    }

    /// Says why the holder of this signing key is not let in, and what to do about it; `None` if it is let in.
    pub fn objection(&self, router: &PublicKey) -> Option<String> {
        if self.admits(router) {
            return None;
        }
        let name = PeerName::of_key(router);
        if self.membership(router).is_some() {
            return Some(format!(
                "the operator of the cluster has expelled the router {name}; `weft reset --force` gives its host a new \
                 identity, which needs to be admitted"
            ));
        }
        let key = hex::encode(router);
        Some(format!(
            "the operator of the cluster has not admitted the router {name}: run `weft peer admit {key}` with \
             the operator's key on a host of the cluster"
        ))
    }

    /// The statement that admits this signing key, for showing it to others.
    pub(crate) fn admission(&self, router: &PublicKey) -> Option<Statement> {
        let admits = |statement: &&Statement| statement.read() == Some((*router, Some(Membership::Admitted)));
        self.of_kind(Membership::KIND).find(admits).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SampleFact;

    fn identity(who: u8) -> Identity {
        Identity::from_secret([who; 32])
    }

    fn under(operator: Option<&Identity>) -> Statements {
        Statements::new(Scheme::Real, operator.map(|operator| *operator.signing_key()), Vec::new())
    }

    fn sample(value: Option<u64>, version: u64) -> Statement {
        Statement::new(&7, value.map(SampleFact).as_ref(), version)
    }

    fn value(statements: &Statements) -> Option<u64> {
        statements.all::<SampleFact>().next().map(|(_, fact)| fact.0)
    }

    #[test]
    fn only_whom_the_operator_has_admitted_belongs_to_the_cluster() {
        let (operator, router, thief) = (identity(1), *identity(2).signing_key(), identity(3));
        let mut statements = under(Some(&operator));
        assert!(statements.objection(&router).unwrap().contains("weft peer admit"));
        let mut forged = Membership::Admitted.of(&router, &thief);
        assert_eq!(statements.merge(&forged), Merge::Known, "it means nothing here");
        forged.operator = forged.operator.map(|(_, signature)| (*operator.signing_key(), signature));
        assert_eq!(statements.merge(&forged), Merge::Refused);
        assert!(!statements.admits(&router));
        assert_eq!(statements.merge(&Membership::Admitted.of(&router, &operator)), Merge::Newer);
        assert!(statements.admits(&router) && !statements.admits(thief.signing_key()));
    }

    #[test]
    fn an_expulsion_is_final_in_whatever_order_the_statements_arrive() {
        let (operator, router) = (identity(1), *identity(2).signing_key());
        for order in
            [[Membership::Admitted, Membership::Expelled], [Membership::Expelled, Membership::Admitted]]
        {
            let mut statements = under(Some(&operator));
            order.into_iter().for_each(|membership| _ = statements.merge(&membership.of(&router, &operator)));
            assert!(statements.objection(&router).unwrap().contains("expelled"));
        }
    }

    #[test]
    fn without_an_operator_everybody_is_let_in_and_statements_are_kept_for_others() {
        let (operator, router) = (identity(1), *identity(2).signing_key());
        let mut statements = under(None);
        assert_eq!(statements.merge(&Membership::Expelled.of(&router, &operator)), Merge::Newer);
        assert!(statements.admits(&router));
    }

    #[test]
    fn all_routers_end_with_the_same_facts_and_a_deletion_stays() {
        let made = [sample(Some(1), 5), sample(Some(2), 5), sample(None, 4)];
        let (mut one, mut two) = (under(None), under(None));
        made.iter().for_each(|statement| _ = one.merge(statement));
        made.iter().rev().for_each(|statement| _ = two.merge(statement));
        assert_eq!((value(&one), one.hash()), (Some(2), two.hash()));
        assert_eq!(one.merge(&sample(None, 6)), Merge::Newer);
        assert_eq!((one.merge(&made[0]), value(&one)), (Merge::Known, None));
    }

    #[test]
    fn with_an_operator_only_signed_statements_count_also_among_the_saved_ones() {
        let operator = identity(1);
        let saved = vec![sample(Some(1), 9), sample(Some(2), 5).signed(&operator)];
        assert_eq!(value(&Statements::new(Scheme::Real, None, saved.clone())), Some(1));
        let mut statements = Statements::new(Scheme::Real, Some(*operator.signing_key()), saved);
        assert_eq!((statements.merge(&sample(None, 10)), value(&statements)), (Merge::Known, Some(2)));
    }

    #[test]
    fn a_new_statement_counts_although_its_clock_is_behind_unless_it_is_signed() {
        let mut statements = under(None);
        statements.merge(&sample(Some(1), 1000));
        statements.state(sample(Some(2), 5)).unwrap();
        let late = sample(Some(3), 6).signed(&identity(1));
        statements.state(late.clone()).unwrap();
        assert_eq!((value(&statements), statements.agree_with(&late)), (Some(2), false));
    }

    #[test]
    fn a_statement_reads_back_from_its_bytes() {
        let statement = Membership::Admitted.of(&[7; 32], &identity(1));
        assert_eq!(Statement::decode(&statement.encode()), Some(statement.clone()));
        assert_eq!(Statement::decode(&statement.encode()[1..]), None);
    }
}
