//! Reads the iptables FORWARD and INPUT chains, and maintains Weft's accept rules in them.

use std::collections::BTreeMap;

use weft_nftables::{Family, ForeignChain, FoundChain, Hook, TableId};

use super::legacy;
use crate::error::Error;
use crate::firewall::host_rules::{
    Accept, ForwardBackend, ForwardChain, ForwardChange, HostRules, Locator, RuleKind,
    forward_chain, plan_forward,
};
use crate::io::ROUNDS;
use crate::names::BridgeName;

/// The result of converging the FORWARD chains.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ForwardReport {
    /// The changes that were made, in order.
    pub changes: Vec<ForwardChange>,
    /// The errors of the chains that failed to converge. All other chains are in their desired
    /// state.
    pub unmet: Vec<Error>,
}

/// The FORWARD chains of this host.
pub struct ForwardChains {
    bridge: BridgeName,
    forward: ForeignChain,
    forward6: ForeignChain,
    input: ForeignChain,
}

impl ForwardChains {
    pub(super) fn open(bridge: BridgeName) -> Self {
        let filter = TableId {
            family: Family::Ipv4,
            name: "filter".to_owned(),
            what: "INPUT chain in table",
        };
        Self {
            bridge,
            input: ForeignChain::open(filter, "INPUT", Hook::Input as u32),
            forward: forward_chain(Family::Ipv4),
            forward6: forward_chain(Family::Ipv6),
        }
    }

    /// Returns the changes that converging the FORWARD chains would make, without applying them.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Self::chains`].
    pub async fn plan(&self, desired: &HostRules) -> Result<Vec<ForwardChange>, Error> {
        Ok(plan_forward(desired, &self.chains().await?))
    }

    /// Brings all chains to their desired state. A failure in one chain does not stop the others.
    pub async fn converge(&self, desired: &HostRules) -> ForwardReport {
        let mut report = ForwardReport::default();
        for backend in ForwardBackend::ALL {
            if let Err(error) = self.converge_forward(backend, desired, &mut report).await {
                report.unmet.push(error);
            }
        }
        report
    }

    /// Brings one chain to its desired state.
    async fn converge_forward(
        &self,
        backend: ForwardBackend,
        desired: &HostRules,
        report: &mut ForwardReport,
    ) -> Result<(), Error> {
        let mut last_error = Error::NotConverged {
            rounds: ROUNDS,
            first: format!("{} chain of {backend}", backend.chain()),
        };
        // A successful write is verified by the next round, which must find nothing to change.
        for _ in 0..ROUNDS {
            let found = match self.chain(backend).await {
                // The iptables binary is missing, so Weft cannot have added rules that now need
                // removing.
                Err(Error::Refused { .. }) if !desired.forwards(backend) => return Ok(()),
                found => found?,
            };
            let found = found
                .map(|chain| BTreeMap::from([(backend, chain)]))
                .unwrap_or_default();
            let changes = plan_forward(desired, &found);
            if changes.is_empty() {
                return Ok(());
            }
            match self.write(backend, &changes).await {
                Ok(()) => {
                    for change in changes {
                        tracing::info!(%change, "changed the host's firewall");
                        report.changes.push(change);
                    }
                }
                // Another program changed the chain between the read and the write.
                Err(error) if error.is(&[libc::ENOENT]) => last_error = error,
                Err(error) => return Err(error),
            }
        }
        Err(last_error)
    }

    /// Reads the host's existing FORWARD chains, by backend.
    ///
    /// # Errors
    /// Fails if the kernel rejects a request, or a chain that is in use cannot be read.
    pub async fn chains(&self) -> Result<BTreeMap<ForwardBackend, ForwardChain>, Error> {
        let mut chains = BTreeMap::new();
        for backend in ForwardBackend::ALL {
            chains.extend(self.chain(backend).await?.map(|chain| (backend, chain)));
        }
        Ok(chains)
    }

    async fn chain(&self, backend: ForwardBackend) -> Result<Option<ForwardChain>, Error> {
        match backend {
            ForwardBackend::Nftables => Ok(self.forward.read()?.map(|found| self.classify(found))),
            ForwardBackend::Nftables6 => {
                Ok(self.forward6.read()?.map(|found| self.classify(found)))
            }
            ForwardBackend::NftablesInput => {
                Ok(self.input.read()?.map(|found| self.classify(found)))
            }
            ForwardBackend::Legacy => legacy::IPV4.chain(&self.bridge).await,
            ForwardBackend::Legacy6 => legacy::IPV6.chain(&self.bridge).await,
            ForwardBackend::LegacyInput => legacy::INPUT.chain(&self.bridge).await,
        }
    }

    /// Classifies the rules of an nftables chain.
    fn classify(&self, found: FoundChain) -> ForwardChain {
        let is_native = Accept::is_native(&found.rules);
        let rules = found.rules.into_iter().map(|(handle, rule)| {
            let accept = Accept::with_subnets(Accept::subnet_of(&rule))
                .chain(Accept::DNS)
                .find(|accept| accept.rule(&self.bridge, is_native) == rule);
            let found = RuleKind::new(&self.bridge, &rule.comment, accept, rule.drops_everything());
            (Locator::Handle(handle), found)
        });
        ForwardChain {
            drops: found.drops,
            rules: rules.collect(),
        }
    }

    async fn write(&self, backend: ForwardBackend, changes: &[ForwardChange]) -> Result<(), Error> {
        match backend {
            ForwardBackend::Nftables => self.write_nftables(&self.forward, changes),
            ForwardBackend::Nftables6 => self.write_nftables(&self.forward6, changes),
            ForwardBackend::Legacy => legacy::IPV4.write(&self.bridge, changes).await,
            ForwardBackend::Legacy6 => legacy::IPV6.write(&self.bridge, changes).await,
            ForwardBackend::NftablesInput => self.write_nftables(&self.input, changes),
            ForwardBackend::LegacyInput => legacy::INPUT.write(&self.bridge, changes).await,
        }
    }

    fn write_nftables(&self, chain: &ForeignChain, changes: &[ForwardChange]) -> Result<(), Error> {
        let is_native = chain
            .read()?
            .is_some_and(|found| Accept::is_native(&found.rules));
        let mut remove = Vec::new();
        let mut insert = Vec::new();
        // A plan inserts all its rules at the same place.
        let mut end = None;
        for change in changes {
            match change {
                ForwardChange::Insert { accept, before, .. } => {
                    insert.push(accept.rule(&self.bridge, is_native));
                    if let Some(Locator::Handle(handle)) = before {
                        end = Some(*handle);
                    }
                }
                ForwardChange::Remove {
                    at: Locator::Handle(handle),
                    ..
                } => remove.push(*handle),
                // nftables rules are always identified by handle.
                ForwardChange::Remove {
                    at: Locator::Words(_),
                    ..
                } => {}
            }
        }
        Ok(chain.write(&remove, &insert, end)?)
    }
}
