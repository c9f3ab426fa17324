//! Debian 13's Podman on two hosts, from `weft init` to `weft uninstall`.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::{Machine, deadline, scenario};

const SOON: Duration = Duration::from_secs(60);

/// Uncovers Podman, configures it for a machine without systemd, and gives it the image `box`.
const PREPARE: &str = r#"set -e
mount -t tmpfs tmpfs /usr/local
mount -t tmpfs tmpfs /dev/shm
umount /usr/bin/podman
mkdir -p /etc/containers /root/box/bin
echo '{"default": [{"type": "insecureAcceptAnything"}]}' > /etc/containers/policy.json
cat > /etc/containers/containers.conf <<END
[containers]
cgroups = "disabled"
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
END
printf '[storage]\ndriver = "vfs"\nrunroot = "/run/storage"\ngraphroot = "/var/lib/storage"\n' \
  > /etc/containers/storage.conf
mount -t tmpfs tmpfs /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
cp "$(command -v busybox)" /root/box/bin
tar -C /root/box -c . | podman import - box"#;

/// A web server whose page is its host name.
const SERVER: &str =
    "box /bin/busybox sh -c 'busybox hostname > index.html; exec busybox httpd -f'";

fn shell(host: &Machine, line: &str) -> Result<String> {
    host.run(line, "")?.success(line)
}

fn wait_page(host: &Machine, client: &str, url: &str, page: &str) -> Result<()> {
    let line = format!("timeout 10 {client} busybox wget -q -O - {url}");
    deadline::until_true(&line, SOON, || Ok(shell(host, &line)?.trim() == page)).map(drop)
}

fn refused(host: &Machine, line: &str, hint: &str) -> Result<()> {
    let outcome = host.run(line, "")?;
    ensure!(
        outcome.code != 0 && outcome.stderr.contains(hint),
        "`{line}` should say {hint:?}: {outcome:?}"
    );
    Ok(())
}

#[test]
fn the_machines_of_other_tests_do_not_set_podman_up() -> Result<()> {
    scenario(|fabric| {
        let printed = shell(&Machine::several(fabric, 1)?[0], "./weft init")?;
        ensure!(!printed.contains("Podman"), "{printed}");
        Ok(())
    })
}

#[test]
fn containers_have_names_and_published_ports_also_after_a_restart() -> Result<()> {
    scenario(|fabric| {
        let hosts = Machine::several(fabric, 2)?;
        for host in &hosts {
            shell(host, PREPARE)?;
        }
        let [one, two] = [&hosts[0], &hosts[1]];
        let printed = shell(one, "./weft init")?;
        ensure!(
            printed.contains("Podman can use the network 'weft'"),
            "{printed}"
        );
        two.run("./weft join -", &shell(one, "./weft token")?)?
            .success("weft join")?;
        ensure!(shell(one, "./weft init")?.contains("nothing was changed"));

        let run = "podman run -d --stop-timeout 0";
        shell(
            one,
            &format!(
                "{run} --network weft --name web -h front --network-alias www --network-alias \
                 Api.Example.org -p 8080-8081:79-80 {SERVER}"
            ),
        )?;
        shell(
            two,
            "podman network create -d weft -o mtu=1300 --label com.docker.compose.project=shop \
             shop",
        )?;
        shell(
            two,
            &format!("{run} --network shop --name db -h back.lab --ip 10.32.0.77 {SERVER}"),
        )?;
        shell(two, &format!("{run} --network weft --name client {SERVER}"))?;
        for name in ["web", "www", "front", "api.example.org"] {
            wait_page(two, "podman exec client", name, "front")?;
        }
        let alias = two.run("podman exec db busybox nslookup www.weft.internal", "")?;
        ensure!(
            alias.stdout.contains("NXDOMAIN"),
            "an alias leaves its network: {alias:?}"
        );
        wait_page(one, "podman exec web", "db.shop", "back.lab")?;
        wait_page(one, "podman exec web", "10.32.0.77", "back.lab")?;
        let reverse = shell(one, "podman exec web busybox nslookup 10.32.0.77")?;
        ensure!(reverse.contains("back.lab.shop.weft.internal"), "{reverse}");
        wait_page(
            one,
            "podman exec web",
            "back.lab.shop.weft.internal",
            "back.lab",
        )?;
        wait_page(two, "", "192.0.2.1:8081", "front")?;
        ensure!(shell(two, "podman exec db busybox ip link")?.contains("mtu 1300"));

        let address = || {
            shell(
                one,
                "podman inspect -f '{{.NetworkSettings.Networks.weft.IPAddress}}' web",
            )
        };
        let before = address()?;
        shell(one, "podman stop web; podman start web")?;
        ensure!(address()? == before, "web has lost {before}");
        wait_page(two, "podman exec db", "web", "front")?;
        wait_page(two, "podman exec client", "api.example.org", "front")?;
        wait_page(two, "", "192.0.2.1:8081", "front")?;

        let is_warned = || Ok(shell(two, "./weft status -o json")?.contains("client is also on"));
        shell(
            two,
            "podman network create back && podman network connect back client",
        )?;
        deadline::until_true(
            "status names the container with two resolvers",
            SOON,
            is_warned,
        )?;
        shell(two, "podman network disconnect back client")?;
        deadline::until_true("the warning ends", SOON, || Ok(!is_warned()?))?;
        shell(two, "podman rm --force client")?;

        refused(
            one,
            &format!("{run} --network weft --network-alias a..b {SERVER}"),
            "would not resolve",
        )?;
        refused(
            two,
            "podman network connect weft db",
            "only one Weft network",
        )?;
        for flags in [
            "--internal",
            "--ipv6",
            "--dns 192.0.2.9",
            "--opt vlan=5",
            "--ipam-driver dhcp",
        ] {
            let flag = flags.split(' ').next().unwrap_or_default();
            refused(
                one,
                &format!("podman network create -d weft {flags} other"),
                &format!("remove {flag}"),
            )?;
        }

        shell(one, "podman rm --force web")?;
        ensure!(
            !shell(one, "./weft status attachments")?.contains("web"),
            "the attachment stays"
        );
        shell(two, "./weft uninstall --yes")?;
        let left = shell(
            two,
            "podman network ls; find /usr/local; podman exec db busybox true",
        )?;
        ensure!(!left.contains("weft"), "{left}");
        shell(two, "podman rm --force db").map(drop)
    })
}
