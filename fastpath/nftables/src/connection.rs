//! Reconciles one nftables table: read it, apply the plan, verify.
//!
//! The table is cached. Checking it costs one small request, and it is dumped again only after
//! another process has changed it (see `io::revisions`). A table's *revision* is our own counter
//! of such changes. Unlike the kernel's ruleset generation, it ignores this session's writes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::change::{TableChange, transactions};
use crate::decode;
use crate::encode::{self, Batch};
use crate::error::Error;
use crate::io::revisions::SharedRevisions;
use crate::io::socket::{DUMP_ATTEMPTS, Rejection, Socket};
use crate::table::{Count, Element, Key, Table, TableId, TableState};
use crate::uapi::{
    NFPROTO_UNSPEC, NFT_MSG_GETCHAIN, NFT_MSG_GETRULE, NFT_MSG_GETSET, NFT_MSG_GETSETELEM,
    NFT_MSG_GETTABLE, NFTA_RULE_TABLE, NFTA_SET_ELEM_LIST_SET, NFTA_SET_ELEM_LIST_TABLE,
    NFTA_SET_TABLE, NFTA_TABLE_NAME,
};
use crate::wire::Attributes;

/// Maximum number of read-and-apply rounds before [`Connection::converge`] gives up. Success may
/// take a last round that finds nothing to change, and a plan may need two rounds, so this allows
/// for two failed or reverted writes.
const ROUNDS: usize = 5;
/// `NFT_TABLE_F_OWNER` (Linux 5.12): only one socket can change the table, which is deleted when
/// that socket closes.
const FLAG_OWNER: u32 = 2;
/// `NFT_TABLE_F_PERSIST` (Linux 6.9): an owned table stays when its owner exits, and any process
/// may then change it.
const FLAG_PERSIST: u32 = 4;
/// The flags of a protected table.
const PROTECTED: u32 = FLAG_OWNER | FLAG_PERSIST;

/// Who may change a table. `nft flush ruleset` skips an owned table, and `nft` cannot load a file
/// that names one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ownership {
    /// Any process.
    Shared,
    /// Only this [`Session`]. The kernel deletes the table when the process exits. Needs Linux
    /// 5.12.
    Transient,
    /// Only this [`Session`]. The table outlives the process, and is then shared. Needs Linux 6.9.
    Persistent,
}

/// A netlink socket that several [`Connection`]s share. It owns their tables, and counts their
/// transactions, so that one connection does not mistake another's writes for those of a foreign
/// process.
pub struct Session {
    socket: io::Result<Socket>,
    revisions: SharedRevisions,
}

impl Session {
    /// Opens the socket in the calling thread's network namespace. A failure is reported on first
    /// use.
    pub fn open() -> Self {
        Self {
            socket: Socket::open(NFPROTO_UNSPEC),
            revisions: SharedRevisions::open(),
        }
    }

    /// Returns a number that changes whenever another process has changed any table; `None` if the
    /// kernel cannot be asked.
    pub fn foreign_revision(&self) -> Option<u32> {
        let mut revisions = self.revisions.lock();
        revisions.update(self.socket.as_ref().ok()?, 0).ok()?;
        Some(revisions.ruleset)
    }

    /// Returns a connection to one table.
    pub fn connect(&self, table_id: TableId) -> Connection {
        let socket = self
            .socket
            .as_ref()
            .map(|socket| socket.for_family(encode::family(table_id.family)));
        let socket = socket.map_err(|error| Error::new(&table_id, "", "open netlink for", error));
        Connection {
            table_id,
            socket,
            seen: None,
            dumps: 0,
            revisions: self.revisions.clone(),
            protection: 0,
            wanted: None,
        }
    }
}

/// Reads and changes one table.
pub struct Connection {
    table_id: TableId,
    /// The netlink socket, or the error from opening it (the kernel lacks nfnetlink), which is
    /// reported on first use.
    socket: Result<Socket, Error>,
    /// The cached table, and the revision at which it was read.
    seen: Option<(u32, TableState)>,
    /// The number of table dumps so far. Each one replaces the cache.
    dumps: u64,
    revisions: SharedRevisions,
    /// The flags of [`PROTECTED`] that the table had when it was last read or written. Plans do not
    /// see them.
    protection: u32,
    /// Those that [`Self::protect`] has asked for. A table that is written anew gets them at once.
    wanted: Option<u32>,
}

impl Connection {
    /// Opens a netlink socket in the calling thread's network namespace.
    pub fn open(table_id: TableId) -> Self {
        Session::open().connect(table_id)
    }

    /// Returns the identity of the table.
    pub fn table_id(&self) -> &TableId {
        &self.table_id
    }

    fn socket(&self) -> Result<&Socket, Error> {
        self.socket.as_ref().map_err(Clone::clone)
    }

    /// Returns the cached table; `None` if it is absent, or has not been read.
    pub fn cached(&self) -> Option<&Table> {
        let (_, state) = self.seen.as_ref()?;
        state.table.as_ref()
    }

    /// Returns a number that stays the same while only this connection's writes have changed the
    /// cached table; `None` while none is cached.
    pub fn epoch(&self) -> Option<u64> {
        self.cached().map(|_| self.dumps)
    }

    /// Reads the table and applies the changes that `plan` returns, until `plan` returns none,
    /// or has changed only elements and the rules of regular chains. Returns all applied changes.
    ///
    /// On a kernel without nf_tables this succeeds if no table is desired. The kernel handles
    /// netlink requests synchronously, so the call waits only if another process owns the table.
    ///
    /// # Errors
    /// The kernel lacks nf_tables or rejects a transaction, or another process keeps reverting the
    /// changes.
    pub fn converge(
        &mut self,
        plan: impl Fn(Option<&Table>) -> Vec<TableChange>,
    ) -> Result<Vec<TableChange>, Error> {
        Self::converge_together(&mut [self], |table| plan(table.cached()))
    }

    /// Like [`Self::converge`] for several tables of one [`Session`]. In each round, all changes
    /// that affect traffic take effect in one transaction.
    ///
    /// # Errors
    /// As [`Self::converge`]. The error names the first changed table, whichever was at fault.
    pub fn converge_together(
        tables: &mut [&mut Self],
        plan: impl Fn(&Self) -> Vec<TableChange>,
    ) -> Result<Vec<TableChange>, Error> {
        let mut done = Vec::new();
        let mut last_error = Error::NotConverged {
            rounds: ROUNDS,
            first: String::new(),
        };
        for _ in 0..ROUNDS {
            let mut plans = Vec::new();
            for table in tables.iter_mut() {
                let result = table.refresh();
                let changes = plan(table);
                match result {
                    Err(error) if !error.is(&[libc::EOPNOTSUPP]) || !changes.is_empty() => {
                        return Err(error);
                    }
                    Ok(()) | Err(_) => plans.push(changes),
                }
            }
            let changes = plans.concat();
            let Some(change) = changes.first() else {
                return Ok(done);
            };
            last_error = Error::NotConverged {
                rounds: ROUNDS,
                first: change.to_string(),
            };
            // A flush between two reads must not leave one table restored without the other.
            let is_outdated = |table: &&mut Self| matches!(table.is_unchanged(), Ok(false));
            if tables.len() > 1 && tables.iter().any(is_outdated) {
                continue;
            }

            match Self::apply_in_steps(tables, &plans) {
                Ok(()) => {
                    for change in &changes {
                        tracing::debug!(%change, "changed the kernel");
                    }
                    // Another plan would only confirm the copies, at the cost of the whole table.
                    let is_final = changes.iter().all(TableChange::keeps_structure);
                    done.extend(changes);
                    let is_current = |table: &&mut Self| matches!(table.is_unchanged(), Ok(true));
                    if is_final && tables.iter().all(is_current) {
                        return Ok(done);
                    }
                }
                // Another process changed the table after we read it, or the result of our write is
                // unknown.
                Err(error) if error.is_temporary() || error.is(&[libc::ENOENT, libc::EEXIST]) => {
                    tracing::debug!(%error, "nftables update failed; retrying");
                    last_error = error;
                }
                Err(error) => return Err(error),
            }
        }
        Err(last_error)
    }

    /// Adds unused objects, switches traffic, and removes unused objects: see [`transactions`].
    fn apply_in_steps(tables: &mut [&mut Self], plans: &[Vec<TableChange>]) -> Result<(), Error> {
        let steps = Vec::from_iter(plans.iter().map(|changes| transactions(changes)));
        for step in 0..3 {
            let changes = tables.iter_mut().zip(&steps);
            let changes = changes.map(|(table, steps)| (&mut **table, &steps[step][..]));
            Self::apply_together(changes.collect())?;
        }
        Ok(())
    }

    /// Sets who may change the table, at once if it has been read, and whenever it is written anew.
    ///
    /// # Errors
    /// The kernel rejects the transaction, which then changes nothing.
    pub fn protect(&mut self, ownership: Ownership) -> Result<(), Error> {
        let wanted = match ownership {
            Ownership::Shared => 0,
            Ownership::Transient => FLAG_OWNER,
            Ownership::Persistent => PROTECTED,
        };
        self.wanted = Some(wanted);
        if self.protection != wanted && self.cached().is_some() {
            // The table may be written anew from the cache.
            self.refresh()?;
        }
        let Some(table) = self.cached() else {
            return Ok(());
        };
        // A table with other flags, such as `dormant`, is left for `converge` to replace.
        if self.protection == wanted || table.flags != 0 {
            return Ok(());
        }

        let mut batch = Batch::new(&self.table_id);
        let is_adopted = wanted == PROTECTED && self.protection == FLAG_PERSIST;
        if is_adopted {
            batch.add_table(Some(PROTECTED));
        } else {
            // The only change that the kernel allows in place is the one above: adopting a
            // persistent table whose owner has exited.
            let replace = TableChange::Replace {
                what: self.table_id.what,
                table: table.clone(),
                why: String::new(),
            };
            batch.change(&replace, wanted);
        }
        let seen = self.seen.take();
        self.transact(batch)?;
        if is_adopted {
            self.seen = seen;
            self.protection = wanted;
        }
        self.refresh()
    }

    /// Writes the table anew in one transaction, with [`Ownership::Transient`] from the start.
    ///
    /// # Errors
    /// The kernel rejects the transaction, which then changes nothing.
    pub fn create_transient(&mut self, table: &Table) -> Result<(), Error> {
        let create = TableChange::Create {
            what: self.table_id.what,
            table: table.clone(),
            summary: String::new(),
        };
        let mut batch = Batch::new(&self.table_id);
        batch.change(&create, FLAG_OWNER);
        self.seen = None;
        self.transact(batch)
    }

    /// Removes the table; returns whether there was one.
    ///
    /// # Errors
    /// As [`Self::converge`].
    pub fn remove(&mut self) -> Result<bool, Error> {
        let what = self.table_id.what;
        let changes = self.converge(|found| Table::plan_removal(found, what))?;
        Ok(!changes.is_empty())
    }

    /// Refreshes the cached table. Transient errors are retried, so that a lost netlink reply is
    /// not mistaken for a kernel without nf_tables.
    ///
    /// # Errors
    /// As [`Self::observe`], or another process owns the table.
    pub fn refresh(&mut self) -> Result<(), Error> {
        for _ in 0..DUMP_ATTEMPTS {
            match self.refresh_once() {
                Err(error) if error.is_temporary() => {
                    tracing::debug!(%error, "nftables read failed; retrying")
                }
                result => return result,
            }
        }
        self.refresh_once()
    }

    /// Whether the table is as this connection has last read or written it.
    ///
    /// # Errors
    /// The kernel lacks nf_tables or rejects the request.
    pub fn is_unchanged(&self) -> Result<bool, Error> {
        let now = self.revision(0)?;
        Ok(matches!(&self.seen, Some((then, _)) if *then == now))
    }

    /// Discards the cached table. Call it when an interface may have been deleted: the kernel may
    /// remove its `netdev` chains without a transaction, so the revision would not change.
    pub fn forget(&mut self) {
        self.seen = None;
    }

    fn refresh_once(&mut self) -> Result<(), Error> {
        if self.is_unchanged()? {
            return Ok(());
        }
        self.seen = None;
        let (revision, state, protection) = self.dump()?;

        // The owner may be an `nft -f` that is restoring a saved ruleset, flags included. When
        // it exits, the kernel deletes or releases the table without a notification.
        if protection & FLAG_OWNER != 0 {
            let failed = |error| Error::new(&self.table_id, "", "take over", &error);
            let is_ours = self
                .socket()?
                .wait_for_other_owner(&self.table_id.name)
                .map_err(failed)?;
            if !is_ours {
                // The dump is outdated. `EINTR` makes `refresh` read the table again.
                return Err(failed(io::Error::from_raw_os_error(libc::EINTR)));
            }
        }
        self.seen = Some((revision, state));
        self.dumps += 1;
        self.protection = protection;
        Ok(())
    }

    /// Applies the changes in one atomic transaction.
    ///
    /// # Errors
    /// The kernel rejects the transaction.
    pub fn apply(&mut self, changes: &[TableChange]) -> Result<(), Error> {
        Self::apply_together(vec![(self, changes)])
    }

    fn apply_together(mut tables: Vec<(&mut Self, &[TableChange])>) -> Result<(), Error> {
        tables.retain(|(_, changes)| !changes.is_empty());
        // After an error the state of the tables is unknown, so the caches stay empty.
        let seen = Vec::from_iter(tables.iter_mut().map(|(table, _)| table.seen.take()));
        // The connections share one socket, so any of them can send the batch.
        let Some((sender, _)) = tables.first() else {
            return Ok(());
        };
        let mut batch = Batch::new(&sender.table_id);
        for (table, changes) in &tables {
            batch.switch_to(&table.table_id);
            for change in *changes {
                batch.change(change, table.wanted.unwrap_or(table.protection));
            }
        }
        sender.transact(batch)?;
        for ((table, changes), seen) in tables.into_iter().zip(seen) {
            table.remember(seen, changes);
        }
        Ok(())
    }

    /// Caches the result of a transaction. If another process has written too, the old revision
    /// causes a dump.
    fn remember(&mut self, before: Option<(u32, TableState)>, changes: &[TableChange]) {
        self.seen = before;
        for change in changes {
            if let Some((_, state)) = &mut self.seen {
                state.after(change);
            }
            if let TableChange::Create { .. } | TableChange::Replace { .. } = change {
                self.protection = self.wanted.unwrap_or(self.protection);
            }
        }
    }

    fn transact(&self, batch: Batch<'_>) -> Result<(), Error> {
        let rejected = |rejection: Rejection| {
            Error::new(&self.table_id, &rejection.label, "write", &rejection.error)
        };
        // Earlier transactions of others must not be mixed up with this one.
        self.revision(0)?;
        self.socket()?.transact(batch).map_err(rejected)?;
        // Account for our own transaction, so that it does not invalidate any cache.
        self.revision(1)?;
        Ok(())
    }

    /// Returns the revision of the table, after `own` transactions since the last call.
    fn revision(&self, own: u32) -> Result<u32, Error> {
        let mut revisions = self.revisions.lock();
        revisions
            .update(self.socket()?, own)
            .map_err(|error| Error::new(&self.table_id, "", "read", &error))?;
        Ok(revisions.of(&self.table_id.name))
    }

    /// Dumps the table and returns it with its revision. The revision is read before the dump, so
    /// that a change during the dump is detected at the next check.
    ///
    /// # Errors
    /// The kernel lacks nf_tables or rejects the request, or concurrent changes interrupt every
    /// dump.
    pub fn observe(&self) -> Result<(u32, TableState), Error> {
        self.dump().map(|(revision, state, _)| (revision, state))
    }

    /// Like [`Self::observe`], and also returns the table's flags of protection.
    fn dump(&self) -> Result<(u32, TableState, u32), Error> {
        for _ in 0..DUMP_ATTEMPTS {
            let before = self.revision(0)?;
            match self.read() {
                Ok(mut state) => {
                    let mut protection = 0;
                    if let Some(table) = state.table.as_mut() {
                        protection = table.flags & PROTECTED;
                        table.flags &= !PROTECTED;
                    }
                    return Ok((before, state, protection));
                }
                // The table was deleted or changed mid-dump.
                Err(error) if matches!(error.raw_os_error(), Some(libc::EINTR | libc::ENOENT)) => {}
                Err(error) => return Err(Error::new(&self.table_id, "", "read", &error)),
            }
        }
        let cause = io::Error::other("concurrent ruleset changes interrupted every dump");
        Err(Error::new(&self.table_id, "", "read", &cause))
    }

    /// Reads the rule counters, keyed by chain and rule comment. Unlike [`Self::observe`], this
    /// dumps no sets.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn counts(&self) -> Result<BTreeMap<(String, String), Count>, Error> {
        let counts = self.dump_rules(|_| {});
        counts.map_err(|error| Error::new(&self.table_id, "", "read", &error))
    }

    /// Whether the table was absent when it was last read or written.
    pub fn is_absent(&self) -> bool {
        self.seen
            .as_ref()
            .is_some_and(|(_, state)| state.table.is_none())
    }

    /// Reads the elements of a dynamic set. A missing set counts as empty.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn elements(&self, set: &str, key: Key) -> Result<BTreeSet<Element>, Error> {
        let mut elements = BTreeSet::new();
        self.dump_optional_set(set, |message| {
            elements.extend(decode::elements(message, key, 0))
        })?;
        Ok(elements)
    }

    /// Reads the counters that rules keep in the elements of a dynamic set. A missing set counts as
    /// empty.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn element_counts(&self, set: &str, key: Key) -> Result<BTreeMap<Element, Count>, Error> {
        let mut counts = BTreeMap::new();
        self.dump_optional_set(set, |message| {
            counts.extend(decode::counted_elements(message, key))
        })?;
        Ok(counts)
    }

    fn dump_optional_set(&self, set: &str, each: impl FnMut(&[u8])) -> Result<(), Error> {
        match self.dump_set(set, each) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
            result => result.map_err(|error| Error::new(&self.table_id, set, "read", &error)),
        }
    }

    fn dump_set(&self, set: &str, each: impl FnMut(&[u8])) -> io::Result<()> {
        let socket = self.socket.as_ref().map_err(io::Error::from)?;
        let request = |request: &mut Attributes<'_>| {
            request.text(NFTA_SET_ELEM_LIST_TABLE, &self.table_id.name);
            request.text(NFTA_SET_ELEM_LIST_SET, set);
        };
        socket.dump(NFT_MSG_GETSETELEM, request, each)
    }

    /// Calls `each` with the message of every rule, and returns the rule counters.
    fn dump_rules(
        &self,
        mut each: impl FnMut(&[u8]),
    ) -> io::Result<BTreeMap<(String, String), Count>> {
        let socket = self.socket.as_ref().map_err(io::Error::from)?;
        let mut counts = BTreeMap::new();
        let request =
            |request: &mut Attributes<'_>| request.text(NFTA_RULE_TABLE, &self.table_id.name);
        socket.dump(NFT_MSG_GETRULE, request, |message| {
            if let Some((rule, count)) = decode::rule_counter(message) {
                let sum: &mut Count = counts.entry(rule).or_default();
                *sum = sum.plus(count);
            }
            each(message);
        })?;
        Ok(counts)
    }

    fn read(&self) -> io::Result<TableState> {
        let socket = self.socket.as_ref().map_err(io::Error::from)?;
        let name = self.table_id.name.as_str();
        let reply = socket.get(NFT_MSG_GETTABLE, |request| {
            request.text(NFTA_TABLE_NAME, name)
        });
        let flags = match reply {
            Ok(found) => decode::table(&found),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {
                return Ok(TableState::default());
            }
            Err(error) => return Err(error),
        };
        let mut table = Table {
            flags,
            ..Table::default()
        };
        // The kernel lists the chains of all tables in a family.
        socket.dump(
            NFT_MSG_GETCHAIN,
            |_| {},
            |found| table.chains.extend(decode::chain(found, name)),
        )?;
        let counts = self.dump_rules(|message| {
            if let Some((chain, rule)) = decode::rule(message, name) {
                table.chains.entry(chain).or_default().rules.push(rule);
            }
        })?;
        socket.dump(
            NFT_MSG_GETSET,
            |request| request.text(NFTA_SET_TABLE, name),
            |found| table.sets.extend(decode::set(found, name)),
        )?;

        for (name, set) in &mut table.sets {
            // The kernel manages the elements of a dynamic set.
            if set.is_dynamic() {
                continue;
            }
            self.dump_set(name, |message| {
                let elements = decode::elements(message, set.key, set.flags);
                set.elements.extend(elements);
            })?;
        }
        Ok(TableState {
            table: Some(table),
            counts,
        })
    }
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;
    use crate::table::Family;

    #[test]
    fn without_a_socket_an_unwanted_table_is_absent_and_a_wanted_one_is_an_error() {
        let table_id = TableId {
            family: Family::Inet,
            name: "weft".to_owned(),
            what: "filter",
        };
        let missing = Error::new(
            &table_id,
            "",
            "open netlink for",
            &Errno::EPROTONOSUPPORT.into(),
        );
        let mut connection = Connection {
            table_id,
            socket: Err(missing.clone()),
            seen: None,
            dumps: 0,
            revisions: Session::open().revisions,
            protection: 0,
            wanted: None,
        };
        let table = Table::default();
        assert_eq!(
            connection.converge(|found| Table::plan_removal(found, "filter")),
            Ok(vec![])
        );
        let desired = |found: Option<&Table>| Table::plan(Some(&table), found, "filter", "");
        assert_eq!(connection.converge(desired), Err(missing));
    }
}
