//! The containers of Podman, CNI and `weft attach`, through an upgrade and a rollback.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weft_tests::{Machine, scenario};

use crate::builds::{Build, Builds};
use crate::stored::{install, persist, shell};

const PING: &str = "ping -c 1 -W 1";

/// Returns the command with which netavark has a build's plugin set a container up or tear it down.
fn netavark(build: &Build, verb: &str, name: &str) -> String {
    let input = json!({
        "container_id": name,
        "container_name": name,
        "network": {"name": "pods", "driver": "weft", "dns_enabled": true},
        "network_options": {"interface_name": "eth0"},
    });
    let plugin = build.plugins.join("weft-net");
    let (plugin, socket) = (plugin.display(), weft_api::DEFAULT_SOCKET);
    format!("echo '{input}' | {plugin} netavark {socket} {verb} /run/netns/{name}")
}

#[test]
fn podmans_plugin_of_either_build_works_with_the_router_of_the_other() -> Result<()> {
    scenario(|fabric| {
        let mut builds = Builds::find(fabric)?;
        let machines = Machine::several(fabric, 1)?;
        let machine = &machines[0];
        install(&machines, &[0], &builds.running)?;
        machine.shell("ip netns add user; weft attach user")?;
        for name in ["first", "second"] {
            let ping = format!("ip netns exec user {PING} {name}");
            machine.shell(&format!("ip netns add {name}"))?;
            machine.shell(&netavark(&builds.other, "setup", name))?;
            persist(machine, &builds.running.weft, &ping)?;

            builds.switch();
            install(&machines, &[0], &builds.running)?;
            persist(machine, &builds.running.weft, &ping)?;
            machine.shell(&netavark(&builds.other, "teardown", name))?;
            let left = machine.shell("weft status attachments")?;
            ensure!(!left.contains(name), "{left}");
        }
        Ok(())
    })
}

#[test]
fn weft_attach_of_either_build_sets_up_names_with_the_router_of_the_other() -> Result<()> {
    scenario(|fabric| {
        let mut builds = Builds::find(fabric)?;
        let machines = Machine::several(fabric, 1)?;
        for name in ["first", "second"] {
            install(&machines, &[0], &builds.running)?;
            let attach = format!("ip netns add {name}; $weft attach {name}");
            shell(&machines[0], &builds.other.weft, &attach)?;
            let ping = format!("ip netns exec {name} {PING} {name}");
            persist(&machines[0], &builds.running.weft, &ping).context(builds.other.name)?;
            builds.switch();
        }
        Ok(())
    })
}

/// Under a policy, a container of Docker stays closed until its plugin has named it.
#[test]
fn a_pod_on_a_cni_network_called_docker_is_not_taken_for_one_of_dockers() -> Result<()> {
    scenario(|fabric| {
        let builds = Builds::find(fabric)?;
        let machines = Machine::several(fabric, 1)?;
        let weft = &builds.running.weft;
        let network = json!({"cniVersion": "1.0.0", "name": "docker", "type": "weft-net"});
        for line in [
            "$weft init",
            "echo \"$policy\" | weft policy apply -",
            "ip netns add user; ip netns add pod; weft attach user --address 10.32.0.5",
            &format!(
                "echo '{network}' | CNI_COMMAND=ADD CNI_CONTAINERID=pod CNI_IFNAME=eth0 \
                 CNI_NETNS=/run/netns/pod CNI_PATH=/opt/cni/bin weft-net"
            ),
        ] {
            shell(&machines[0], weft, line)?;
        }
        for build in [&builds.running, &builds.other] {
            install(&machines, &[0], build)?;
            let ping = format!("weft status --wait && ip netns exec pod {PING} 10.32.0.5");
            persist(&machines[0], weft, &ping).context(build.name)?;
        }
        Ok(())
    })
}
