//! Published ports and egresses, through an upgrade and a rollback under traffic.
//!
//! The stories and their laws are those of `support/edge.rs`. While any host runs the baseline,
//! its model asks only for what the baseline has promised.

use anyhow::Result;
use weft_tests::edge::{Story, play};
use weft_tests::{scenario, seeds};

use crate::builds::Builds;

#[test]
fn ports_and_egresses_outlast_an_upgrade_and_a_rollback_in_either_order() -> Result<()> {
    seeds(0..2).try_for_each(|seed| {
        scenario(|fabric| {
            let baseline = Builds::find(fabric)?.running.weft;
            let name = format!("upgrade with seed {seed}");
            play(fabric, &name, &Story::draw_upgrade(seed), Some(&baseline)).map(drop)
        })
    })
}
