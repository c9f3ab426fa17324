//! Makes rules match a container at its aliases: its addresses on other programs' bridges, such as
//! Docker's. A connection then gets the same verdict whichever address it uses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::blocks::Block;
use crate::model::{Peers, Policies};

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
