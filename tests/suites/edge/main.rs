//! Published ports and egress, between an office and rented servers. See `support/edge.rs`.

mod postfix;

use rayon::prelude::*;
use weft_tests::edge::{Story, play};
use weft_tests::{scenario, seeds};

#[test]
fn generated_stories_of_the_edge_keep_its_laws() {
    let failed = |seed: &u64| {
        let name = format!("seed {seed}");
        let result = scenario(|fabric| play(fabric, &name, &Story::draw(*seed), None).map(drop));
        match &result {
            Ok(()) => println!("{name} keeps the laws"),
            Err(error) => println!("{error:#}"),
        }
        result.is_err()
    };
    let failures: Vec<u64> = seeds(0..Story::ROUND)
        .into_par_iter()
        .filter(failed)
        .collect();
    assert!(failures.is_empty(), "these seeds fail: {failures:?}");
}
