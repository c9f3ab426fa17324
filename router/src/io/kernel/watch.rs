//! Watches for changes that others make to the kernel, and for addresses that the bridge learns on local ports.

use std::collections::BTreeSet;

use weft_fastpath::{AddressChange, AddressMonitor, Error, Fastpath, Monitor, News};

/// A change of the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Of anything that we have made or rely on.
    News(BTreeSet<News>),
    /// Of the addresses on local ports.
    Address(AddressChange),
}

/// The netlink monitors. Each is `None` before it is first opened and after an error.
#[derive(Default)]
pub(super) struct Watch {
    links: Option<Monitor>,
    filter: Option<Monitor>,
    addresses: Option<AddressMonitor>,
}

impl Watch {
    /// Opens the monitors that are not open; returns whether changes of addresses may have been missed. If opening
    /// fails, the regular comparison still finds all changes.
    pub(super) fn open(&mut self, fastpath: &Fastpath) -> bool {
        self.links = self.links.take().or_else(|| Monitor::of_links().ok());
        self.filter = self.filter.take().or_else(|| Monitor::of_firewall().ok());
        let missed = self.addresses.is_none();
        self.addresses = self.addresses.take().or_else(|| AddressMonitor::open(fastpath).ok());
        missed
    }

    /// Waits for the next change. It can be cancelled without losing one.
    pub(super) async fn changed(&mut self) -> Change {
        loop {
            let error = tokio::select! {
                result = next(&mut self.links) => match result {
                    Ok(news) => return Change::News(news),
                    Err(error) => { self.links = None; error }
                },
                result = next(&mut self.filter) => match result {
                    Ok(news) => return Change::News(news),
                    Err(error) => { self.filter = None; error }
                },
                result = next_address(&mut self.addresses) => match result {
                    Ok(change) => return Change::Address(change),
                    Err(error) => { self.addresses = None; error }
                },
            };
            tracing::warn!(%error, "a netlink monitor has failed and is opened again");
        }
    }
}

/// Waits for the next change; never returns without a monitor.
async fn next(monitor: &mut Option<Monitor>) -> Result<BTreeSet<News>, Error> {
    match monitor {
        Some(open) => open.changed().await,
        None => std::future::pending().await,
    }
}

async fn next_address(monitor: &mut Option<AddressMonitor>) -> Result<AddressChange, Error> {
    match monitor {
        Some(open) => open.next().await,
        None => std::future::pending().await,
    }
}
