//! Reads and edits individual rules in a chain that other software owns, such as iptables'
//! `FORWARD`.

use std::io;

use crate::decode;
use crate::encode::{self, Batch};
use crate::error::Error;
use crate::io::socket::{DUMP_ATTEMPTS, Rejection, Socket};
use crate::table::{Rule, TableId};
use crate::uapi::{
    NFT_MSG_GETCHAIN, NFT_MSG_GETRULE, NFTA_CHAIN_NAME, NFTA_CHAIN_TABLE, NFTA_RULE_CHAIN,
    NFTA_RULE_TABLE,
};
use crate::wire::Attributes;

/// The errnos that indicate a kernel without nf_tables or nfnetlink.
const ABSENT: [i32; 4] = [
    libc::EINVAL,
    libc::EOPNOTSUPP,
    libc::EPROTONOSUPPORT,
    libc::EAFNOSUPPORT,
];

/// A filter base chain that other software owns.
pub struct ForeignChain {
    table_id: TableId,
    chain: &'static str,
    /// The expected netfilter hook number.
    hook: u32,
    socket: Result<Socket, Error>,
}

/// The policy and rules of a [`ForeignChain`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FoundChain {
    /// Whether the chain policy is `drop`.
    pub drops: bool,
    /// The rules in order, each with its handle.
    pub rules: Vec<(u64, Rule)>,
}

impl ForeignChain {
    /// Opens `chain` of the given table in the calling thread's network namespace.
    pub fn open(table_id: TableId, chain: &'static str, hook: u32) -> Self {
        let opened = Socket::open(encode::family(table_id.family));
        let socket = opened.map_err(|error| Error::new(&table_id, "", "open netlink for", &error));
        Self {
            table_id,
            chain,
            hook,
            socket,
        }
    }

    /// Reads the chain. Returns `None` if it does not exist, or is not a filter chain on the
    /// expected hook.
    ///
    /// # Errors
    /// The kernel rejects the request, or concurrent changes interrupt every dump.
    pub fn read(&self) -> Result<Option<FoundChain>, Error> {
        for _ in 0..DUMP_ATTEMPTS {
            let error = match self.read_once() {
                Ok(chain) => return Ok(chain),
                Err(error) => error,
            };
            match error.raw_os_error() {
                Some(libc::EINTR) => {}
                // A kernel without nf_tables has no such chain.
                Some(errno) if ABSENT.contains(&errno) => return Ok(None),
                _ => return Err(Error::new(&self.table_id, "", "read", &error)),
            }
        }
        let cause = io::Error::other("concurrent ruleset changes interrupted every dump");
        Err(Error::new(&self.table_id, "", "read", &cause))
    }

    fn read_once(&self) -> io::Result<Option<FoundChain>> {
        let socket = self.socket.as_ref().map_err(io::Error::from)?;
        let table = self.table_id.name.as_str();
        let reply = socket.get(NFT_MSG_GETCHAIN, |request| {
            request.text(NFTA_CHAIN_TABLE, table);
            request.text(NFTA_CHAIN_NAME, self.chain);
        });
        let base = match reply {
            Ok(found) => decode::chain(&found, table).and_then(|(_, chain)| chain.base),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => None,
            Err(error) => return Err(error),
        };
        let Some(base) = base.filter(|base| base.hook == self.hook && base.kind == "filter") else {
            return Ok(None);
        };
        let mut chain = FoundChain {
            drops: !base.accepts,
            ..FoundChain::default()
        };
        let request = |request: &mut Attributes<'_>| {
            request.text(NFTA_RULE_TABLE, table);
            request.text(NFTA_RULE_CHAIN, self.chain);
        };
        socket.dump(NFT_MSG_GETRULE, request, |found| {
            let Some((name, rule)) = decode::rule(found, table) else {
                return;
            };
            if name == self.chain
                && let Some(handle) = decode::handle(found)
            {
                chain.rules.push((handle, rule));
            }
        })?;
        Ok(Some(chain))
    }

    /// Deletes and inserts rules in one atomic transaction. `remove` holds the handles of the rules
    /// to delete. The new rules are inserted ahead of the rule whose handle is `before`, or
    /// appended if `before` is `None`.
    ///
    /// # Errors
    /// The kernel rejects the transaction.
    pub fn write(&self, remove: &[u64], insert: &[Rule], before: Option<u64>) -> Result<(), Error> {
        let socket = self.socket.as_ref().map_err(Clone::clone)?;
        let mut batch = Batch::new(&self.table_id);
        for handle in remove {
            batch.delete_rule(self.chain, *handle);
        }
        for rule in insert {
            batch.insert_rule(self.chain, rule, before);
        }
        let rejected = |rejection: Rejection| {
            Error::new(&self.table_id, &rejection.label, "write", &rejection.error)
        };
        socket.transact(batch).map_err(rejected)
    }
}
