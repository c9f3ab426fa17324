//! Lists the tables of all families, and deletes a table whatever it contains.

use std::io;

use crate::encode::{self, Batch};
use crate::error::Error;
use crate::io::socket::{DUMP_ATTEMPTS, Socket};
use crate::table::{Family, TableId};
use crate::uapi::{NFPROTO_UNSPEC, NFT_MSG_GETTABLE, NFTA_TABLE_NAME};
use crate::wire::text;

/// The tables of one network namespace.
pub struct TableList {
    /// `None` if the kernel lacks nfnetlink, and so has no tables.
    socket: Option<Socket>,
}

impl TableList {
    /// Opens a netlink socket in the calling thread's network namespace.
    pub fn open() -> Self {
        Self {
            socket: Socket::open(NFPROTO_UNSPEC).ok(),
        }
    }

    /// Returns all tables. A kernel without nf_tables has none.
    ///
    /// # Errors
    /// The kernel rejects the request, or concurrent changes interrupt every dump.
    pub fn read(&self) -> Result<Vec<TableId>, Error> {
        let Some(socket) = &self.socket else {
            return Ok(Vec::new());
        };
        match dump_with_retries(socket) {
            Ok(tables) => Ok(tables),
            // The request has no attributes, so EINVAL means that the kernel does not know
            // nf_tables.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP)) => {
                Ok(Vec::new())
            }
            Err(error) => Err(Error::Kernel {
                object: "nftables tables".to_owned(),
                operation: "list",
                errno: error.raw_os_error(),
                cause: error.to_string(),
            }),
        }
    }

    /// Deletes a table, if it exists.
    ///
    /// # Errors
    /// The kernel rejects the transaction, for example because a running process owns the table.
    pub fn delete(&self, table: &TableId) -> Result<(), Error> {
        let Some(socket) = &self.socket else {
            return Ok(());
        };
        let mut batch = Batch::new(table);
        batch.delete_table();
        match socket.transact(batch) {
            Err(rejection) if rejection.error.raw_os_error() != Some(libc::ENOENT) => {
                Err(Error::new(table, "", "delete", &rejection.error))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

fn dump_with_retries(socket: &Socket) -> io::Result<Vec<TableId>> {
    for _ in 1..DUMP_ATTEMPTS {
        match dump(socket) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
    dump(socket)
}

fn dump(socket: &Socket) -> io::Result<Vec<TableId>> {
    let mut tables = Vec::new();
    socket.dump_families(NFT_MSG_GETTABLE, |number, message| {
        let family = Family::ALL
            .into_iter()
            .find(|family| encode::family(*family) == number);
        if let Some((family, name)) = family.zip(text(message, NFTA_TABLE_NAME)) {
            tables.push(TableId {
                family,
                name,
                what: "nftables table",
            });
        }
    })?;
    Ok(tables)
}
