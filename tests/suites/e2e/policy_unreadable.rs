//! What a later version has written leaves no container less restricted, and survives a rollback.
//!
//! ```text
//!   web ── host1 ═══ host2 ── front, other        only front may reach web
//!               ╲   ╱
//!               host3 ── lone                     rolled back from a later version
//! ```

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weft_api::{Client, SentPolicies};
use weft_gossip::{
    BootId, ClusterEntry, Entropy, Identity, Incarnation, Keyring, Mesh, MeshConfig,
};
use weft_policy::Policies;
use weft_router::policy::entries::AppliedPolicy;
use weft_router::store::io::Store;
use weft_tests::policies::file::{WEB, apply};
use weft_tests::policies::kube;
use weft_tests::problems::{Code, in_status, wait_ended, wait_problem};
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Container, Host, deadline, host, scenario};

const LIMIT: Duration = Duration::from_secs(30);

/// Replaces the policy `web` in the state of a stopped router, without the checks of the API.
fn write_policy(host: &Host, spec: &Value) -> Result<()> {
    let (store, loaded) = Store::open(&host.state_dir())?;
    let mut state = loaded.state(&host.state_dir())?;
    let config = MeshConfig {
        identity: Identity::from_secret([7; 32]),
        cluster_id: state.launch.cluster_id,
        incarnation: Incarnation(1),
        boot: BootId(1),
        nickname: "later".into(),
        site: "default".into(),
        keyring: Keyring::OPEN,
        unix_time: weft_router::io::clock::unix_time(),
        membership: state.membership.clone(),
        addresses: Vec::new(),
        listen_port: 6783,
        gateway: None,
        discovery: false,
        targets: Vec::new(),
        cluster_entries: state.cluster_entries,
        known_addresses: Vec::new(),
        directory: Vec::new(),
    };
    let mut mesh = Mesh::new(config, Entropy::seeded(1), deadline::now());
    let policy = AppliedPolicy(
        json!({"kind": "NetworkPolicy", "namespace": "", "name": "web", "spec": spec}).to_string(),
    );
    mesh.set_cluster_entry(
        ClusterEntry::new(&AppliedPolicy::id_of("", "web"), Some(&policy)),
        deadline::now(),
    )?;
    state.cluster_entries = mesh.cluster_entries().snapshot();
    Ok(store.save(&state.encode())?)
}

/// Starts a router on a state with the header of a later format, which it refuses, and then on the
/// state as it was.
fn refuse_and_restart(host: &mut Host) -> Result<()> {
    let file = host.state_dir().join("state");
    let sound = fs::read(&file)?;
    let mut later = sound.clone();
    // The writer's version changes too, because another format number alone is seen as damage.
    later[8] += 1;
    later[12] += 1;
    fs::write(&file, &later)?;
    let refused = host.launch_refused(&["--state-dir", &host.state_dir().to_string_lossy()])?;
    ensure!(
        refused.code == 2 && fs::read(&file)? == later,
        "{refused:?}"
    );
    fs::write(&file, sound)?;
    host.launch(&[])
}

#[test]
fn a_policy_of_a_later_version_opens_no_container_and_every_router_reports_it() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(&mut hosts, &[])?;
        let attached = |host: &Host, name: &str| -> Result<Container> {
            let mut container = fabric.container(name)?;
            host.attach_with(&mut container, &["--name", name])?;
            Ok(container)
        };
        let web = attached(&hosts[0], "web")?;
        let front = attached(&hosts[1], "front")?;
        let other = attached(&hosts[1], "other")?;
        let lone = attached(&hosts[2], "lone")?;
        let policy = WEB
            .strip_suffix("      ports: [{port: 80}]\n")
            .context("the policy has a port")?;
        let is_in_force = || Ok(apply(fabric, &hosts[0], policy)? == "1 policy unchanged\n");
        deadline::until_true("all hosts enforce the policy", LIMIT, is_in_force)?;
        wait_reaches(other.netns(), lone.address(), LIMIT)?;
        let is_restricted = || {
            wait_reaches(front.netns(), web.address(), LIMIT)?;
            ensure!(!reaches(other.netns(), web.address())?, "web is open");
            Ok(())
        };

        // A router that skipped the unknown field would allow every client.
        hosts[2].terminate()?;
        write_policy(
            &hosts[2],
            &json!({"podSelector": {}, "ingress": [{"unless": {"name": "other"}}]}),
        )?;
        hosts[2].launch(&[])?;
        for host in &hosts {
            wait_problem(host, Code::PolicyUnreadable)?;
        }
        let names_peers = || {
            let problems = in_status(&hosts[1])?;
            Ok(problems
                .iter()
                .any(|one| one.code == Code::PolicyUnreadable && one.subject == "host1, host3"))
        };
        deadline::until_true(
            "host2 names the peers that cannot read the policy",
            LIMIT,
            names_peers,
        )?;
        is_restricted()?;
        // This host has no earlier version of the policy.
        wait_problem(&hosts[2], Code::ContainerClosed)?;
        deadline::until_true("lone is closed", LIMIT, || {
            Ok(!reaches(other.netns(), lone.address())?)
        })?;

        // A clean stop writes the state. The kernel then loses its rules, as in a reboot.
        hosts[0].terminate()?;
        super::policy_gaps::shell(&hosts[0], "nft flush ruleset")?;
        refuse_and_restart(&mut hosts[0])?;
        hosts[0].wait_ready()?;
        wait_problem(&hosts[0], Code::PolicyUnreadable)?;
        let is_enforced = || Ok(!reaches(other.netns(), web.address())?);
        deadline::until_true("the version before is in force again", LIMIT, is_enforced)?;
        is_restricted()?;

        apply(fabric, &hosts[0], policy)?;
        for host in &hosts {
            wait_ended(host, Code::PolicyUnreadable)?;
        }
        wait_reaches(other.netns(), lone.address(), LIMIT)?;
        is_restricted()
    })
}

#[test]
fn unreadable_policies_of_kubernetes_close_the_containers_until_readable_ones_arrive() -> Result<()>
{
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, front, _other] = super::policy_limits::launch(fabric, &mut host)?;
        let client = Client::new(host.socket());
        let send = |policies: SentPolicies| client.call(&kube::replace(policies));
        let later = json!({"endpoints": [], "groups": [], "policies": [], "default": "deny"});
        let is_closed = || Ok(!reaches(front.netns(), web.address())?);
        wait_reaches(front.netns(), web.address(), LIMIT)?;
        ensure!(send(SentPolicies::Unreadable(later.clone())).is_err());
        deadline::until_true("web is closed", LIMIT, is_closed)?;

        // The state now holds them, as after a rollback.
        host.terminate()?;
        host.launch(&[])?;
        host.wait_answers()?;
        wait_problem(&host, Code::PolicyUnreadable)?;
        ensure!(is_closed()?);

        send(Policies::default().into())?;
        wait_ended(&host, Code::PolicyUnreadable)?;
        ensure!(send(SentPolicies::Unreadable(later)).is_err());
        wait_problem(&host, Code::PolicyUnreadable)?;
        wait_reaches(front.netns(), web.address(), LIMIT).map(drop)
    })
}
