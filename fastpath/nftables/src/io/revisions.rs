//! Finds out which tables other processes have changed, so that only these are dumped again.
//!
//! Every transaction increments the kernel's ruleset generation. Its notifications name the changed
//! tables, and end with the new generation. If they do not account for the current generation,
//! every table counts as changed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::errno::Errno;

use crate::decode;
use crate::io::socket::Socket;
use crate::uapi::{NFT_MSG_GETGEN, NFT_MSG_NEWGEN};

/// Bitmask of the netlink multicast group that reports all nftables changes (`NFNLGRP_NFTABLES`).
pub const NOTIFICATION_GROUPS: u32 = 1 << 6;

/// The [`Revisions`] that the connections of one session share.
#[derive(Clone)]
pub(crate) struct SharedRevisions(Arc<Mutex<Revisions>>);

impl SharedRevisions {
    pub(crate) fn open() -> Self {
        Self(Arc::new(Mutex::new(Revisions::open())))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Revisions> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The revisions of the tables of one session. A revision rises when another process may have
/// changed the table.
pub(crate) struct Revisions {
    /// `None` if subscribing failed. Any foreign transaction then counts as changing every table.
    notifications: Option<Socket>,
    /// The ruleset generation that the revisions account for.
    generation: Option<u32>,
    /// The revision of the whole ruleset.
    pub(crate) ruleset: u32,
    /// The revision of each table that has been asked for, by name.
    tables: BTreeMap<String, u32>,
}

/// What the notifications since the last look say.
#[derive(Default)]
struct Notified {
    tables: BTreeSet<String>,
    /// The generation up to which `tables` is complete, if any.
    generation: Option<u32>,
}

impl Revisions {
    /// Subscribes to notifications in the calling thread's network namespace.
    fn open() -> Self {
        let notifications = Socket::subscribe(NOTIFICATION_GROUPS).ok();
        Self {
            notifications,
            generation: None,
            ruleset: 0,
            tables: BTreeMap::new(),
        }
    }

    /// Returns the revision of a table as of the last update.
    pub(crate) fn of(&mut self, table: &str) -> u32 {
        *self.tables.entry(table.to_owned()).or_insert(self.ruleset)
    }

    /// Catches up with the kernel. Since the last update, the session has made `own` transactions.
    pub(crate) fn update(&mut self, socket: &Socket, own: u32) -> io::Result<()> {
        // If this update fails, the next one finds no generation, and takes every table for
        // changed.
        let before = self.generation.take();
        // Read the notifications first. Otherwise we could consume those of a transaction that is
        // newer than the generation, and the next update would miss its tables.
        let notified = self.read_notifications().unwrap_or_default();
        self.generation = Some(generation(socket)?);
        if self.generation == before.map(|before| before.wrapping_add(own)) {
            return Ok(());
        }

        // Another process has made a transaction.
        self.ruleset = self.ruleset.wrapping_add(1);
        let is_complete = before.is_some() && notified.generation == self.generation;
        for (name, revision) in &mut self.tables {
            if !is_complete || notified.tables.contains(name) {
                *revision = self.ruleset;
            }
        }
        Ok(())
    }

    /// Returns `None` if notifications were lost, or one names no table.
    fn read_notifications(&self) -> Option<Notified> {
        let mut notified = Notified::default();
        let mut is_readable = true;
        let drained = self.notifications.as_ref()?.drain(|kind, attributes| {
            if kind == NFT_MSG_NEWGEN {
                notified.generation = decode::generation(attributes);
            } else if let Some(table) = decode::table_name(attributes) {
                notified.tables.insert(table);
            } else {
                is_readable = false;
            }
        });
        (drained.is_ok() && is_readable).then_some(notified)
    }
}

fn generation(socket: &Socket) -> io::Result<u32> {
    let reply = socket
        .get(NFT_MSG_GETGEN, |_| {})
        .map_err(|error| match error.raw_os_error() {
            // The request has no attributes, so EINVAL means that the kernel does not know
            // nf_tables.
            Some(libc::EINVAL) => Errno::EOPNOTSUPP.into(),
            _ => error,
        })?;
    decode::generation(&reply)
        .ok_or_else(|| io::Error::other("netlink reply lacks a generation ID"))
}
