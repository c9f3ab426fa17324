//! Makes a failing scenario smaller, one step or one feature at a time.

use crate::network::Network;
use crate::scenario::{Container, Datapath, Host, Policy, Runtime, Scenario, Settings, Step, Vip};

/// Returns a scenario that still `fails`. It makes only one pass, from the last step to the first,
/// because each try builds a real network, and a step depends only on earlier ones.
pub(crate) fn shrink(mut scenario: Scenario, mut fails: impl FnMut(&Scenario) -> bool) -> Scenario {
    let mut reduce = |variants: &dyn Fn(&Scenario) -> Vec<Scenario>, scenario: &mut Scenario| {
        let is_better =
            |variant: &Scenario| variant != scenario && is_valid(variant) && fails(variant);
        variants(scenario)
            .into_iter()
            .find(is_better)
            .map(|better| *scenario = better)
            .is_some()
    };
    for at in (0..scenario.steps.len()).rev() {
        if !reduce(
            &|scenario| vec![replaced(scenario, at, None)],
            &mut scenario,
        ) {
            while reduce(&|scenario| with_simpler_step(scenario, at), &mut scenario) {}
        }
    }
    while reduce(&with_simpler_settings, &mut scenario) {}
    scenario
}

fn is_valid(scenario: &Scenario) -> bool {
    let mut network = Network::new(scenario.settings);
    for step in &scenario.steps {
        if !network.admits(step) {
            return false;
        }
        network.apply(step);
    }
    true
}

fn replaced(scenario: &Scenario, at: usize, step: Option<Step>) -> Scenario {
    let mut variant = scenario.clone();
    variant.steps.splice(at..=at, step);
    variant
}

fn with_simpler_settings(scenario: &Scenario) -> Vec<Scenario> {
    let settings = scenario.settings;
    let simpler = [
        Settings {
            ipv6: false,
            ..settings
        },
        Settings {
            datapath: Datapath::Fastpath,
            secret: false,
            ..settings
        },
    ];
    simpler
        .map(|settings| Scenario {
            settings,
            ..scenario.clone()
        })
        .into()
}

fn with_simpler_step(scenario: &Scenario, at: usize) -> Vec<Scenario> {
    let simpler = match scenario.steps[at].clone() {
        Step::Join(host) => vec![
            Step::Join(Host {
                docker: false,
                ..host
            }),
            Step::Join(Host {
                second_nic: false,
                ..host
            }),
            Step::Join(Host {
                member: false,
                ..host
            }),
            Step::Join(Host {
                rp_filter: 0,
                ..host
            }),
            Step::Join(Host {
                forwards: false,
                ..host
            }),
        ],
        Step::Attach(container) => {
            vec![Step::Attach(Container {
                runtime: Runtime::Attach,
                published: false,
                ..container
            })]
        }
        Step::Apply(policy) if policy.ingress.is_some() && policy.egress.is_some() => vec![
            Step::Apply(Policy {
                ingress: None,
                ..policy.clone()
            }),
            Step::Apply(Policy {
                egress: None,
                ..policy
            }),
        ],
        Step::Publish(vip) => vec![Step::Publish(Vip {
            local: false,
            ..vip
        })],
        Step::Check
        | Step::HalfClose
        | Step::Apply(_)
        | Step::ApplyWithout(..)
        | Step::Stop(_)
        | Step::Detach(_)
        | Step::Remove(_)
        | Step::Unpublish(_)
        | Step::Egress(_)
        | Step::Announce(_)
        | Step::Save(_)
        | Step::Disrupt(..) => Vec::new(),
    };
    simpler
        .into_iter()
        .map(|step| replaced(scenario, at, Some(step)))
        .collect()
}

#[test]
fn a_scenario_shrinks_to_the_failing_step_and_what_that_needs() {
    let attaches = |scenario: &Scenario| {
        scenario
            .steps
            .iter()
            .any(|step| matches!(step, Step::Attach(_)))
    };
    for seed in 0..20 {
        let small = shrink(crate::draw::scenario(seed), attaches);
        let [Step::Join(host), Step::Attach(container)] = small.steps[..] else {
            panic!("{small}")
        };
        assert!(
            !host.docker && !container.published && !small.settings.ipv6,
            "{small}"
        );
    }
}
