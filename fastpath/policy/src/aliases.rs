//! Makes rules match a container at its aliases: its addresses on other programs' bridges, such as
//! Docker's. A connection then gets the same verdict whichever address it uses.
//!
//! The host's address on such a bridge is that of `docker-proxy`, which stands for any client.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::blocks::Block;
use crate::model::{Action, Peers, Policies, Policy};

impl Policies {
    /// Makes every selector and IP block match an alias if and only if it matches the container's
    /// own (Weft) address. `aliases` maps the former to the latter.
    pub fn add_aliases(&mut self, aliases: &BTreeMap<IpAddr, IpAddr>) {
        for (alias, own) in aliases {
            for endpoint in &mut self.endpoints {
                if endpoint.addresses.contains(own) {
                    endpoint.addresses.insert(*alias);
                }
            }
        }
        for policy in &mut self.policies {
            let rules = policy.all_rules_mut();
            for peers in rules.filter_map(|rule| rule.peers.as_mut()) {
                adjust_blocks(peers, aliases);
            }
        }
    }

    /// Whether the blocks of any rule match only one of two addresses. If not,
    /// [`Self::add_aliases`] changes no rule for this pair.
    pub fn tell_apart(&self, alias: IpAddr, own: IpAddr) -> bool {
        let rules = self.policies.iter().flat_map(Policy::all_rules);
        rules.flat_map(|rule| &rule.peers).any(|peers| {
            let matches = |address| peers.blocks.iter().any(|block| block.contains(address));
            matches(alias) != matches(own)
        })
    }

    /// Takes the addresses of `docker-proxy` out of the blocks that admit clients. Only a block
    /// that names such an address alone, or that admits everybody, still matches it.
    pub fn hide_proxies(&mut self, proxies: &BTreeSet<IpAddr>) {
        let hide = |mut block: Block| {
            let admits_all = block.net.prefix_len() == 0 && block.except.is_empty();
            let is_one_address = block.net.prefix_len() == block.net.max_prefix_len();
            for proxy in proxies {
                if !admits_all && !is_one_address && block.contains(*proxy) {
                    block.except.push((*proxy).into());
                }
            }
            block
        };
        let rules = self.policies.iter_mut().flat_map(|one| &mut one.ingress);
        for rule in rules.flatten().filter(|rule| rule.action == Action::Accept) {
            if let Some(Peers { blocks, .. }) = &mut rule.peers {
                *blocks = std::mem::take(blocks).into_iter().map(hide).collect();
            }
        }
    }
}

/// Adds a block for each alias whose own address matches, and an exception for each other alias.
fn adjust_blocks(peers: &mut Peers, aliases: &BTreeMap<IpAddr, IpAddr>) {
    let mut blocks = Vec::from_iter(std::mem::take(&mut peers.blocks));
    for (alias, own) in aliases {
        let net = IpNet::from(*alias);
        if blocks.iter().any(|block| block.contains(*own)) {
            peers.blocks.insert(Block {
                net,
                except: Vec::new(),
            });
        } else {
            for block in &mut blocks {
                if block.contains(*alias) {
                    block.except.push(net);
                }
            }
        }
    }
    peers.blocks.extend(blocks);
}
