//! `weft init`, `weft token`, `weft join` and `weft uninstall` on hosts without systemd.
//!
//! `guide.rs` and `lan/docker.rs` run the lines of the README, and `tests/package/archive.sh`
//! covers systemd.

use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_api::{Code, Diagnosis, Status};
use weft_tests::{Machine, deadline, scenario};

use crate::guide::page::shell;
use crate::offloads::is_supported;

const SOON: Duration = Duration::from_secs(30);
/// Lists the files, links and processes that Weft may leave on a machine.
const TRACES: &str = "find /etc /run /usr/local/bin /var/lib /var/log -name '*weft*'
    ip -brief link | grep weft; nft list tables | grep weft; pgrep --runstates D,R,S weft; true";
/// Prints the settings, the secret and the router's pid.
const IDENTITY: &str = "cat /etc/weft/weft.toml /etc/weft/secret /var/lib/weft/lock";

/// Runs the binary under test, which is not installed yet, and checks its exit code. Returns all
/// that it has printed.
pub(crate) fn weft(machine: &Machine, arguments: &str, input: &str, code: i32) -> Result<String> {
    let outcome = machine.run(&format!("./weft {arguments}"), input)?;
    ensure!(
        outcome.code == code,
        "weft {arguments} should exit with {code}: {outcome:?}"
    );
    Ok(outcome.stdout + &outcome.stderr)
}

/// Runs the commands for a problem of `weft doctor`, which must then be gone.
fn follow_remedy(machine: &Machine, code: Code) -> Result<()> {
    let find = || -> Result<_> {
        let found: Diagnosis =
            serde_json::from_str(&machine.run("./weft doctor -o json", "")?.stdout)?;
        Ok(found
            .problems
            .into_iter()
            .find(|problem| problem.code == code))
    };
    for command in find()?
        .context("the problem is not reported")?
        .remedy
        .commands
    {
        shell(machine, &command.to_string())?;
    }
    ensure!(find()?.is_none(), "{code} stays");
    Ok(())
}

pub(crate) fn refused(
    machine: &Machine,
    arguments: &str,
    input: &str,
    code: i32,
    reason: &str,
) -> Result<()> {
    let said = weft(machine, arguments, input, code)?;
    ensure!(
        said.contains(reason),
        "weft {arguments} should say {reason:?}: {said}"
    );
    Ok(())
}

/// Runs `weft init` or `weft join`, and returns whether it says that it has changed the host.
pub(crate) fn changes(machine: &Machine, command: &str, input: &str) -> Result<bool> {
    let printed = machine
        .run(&format!("{command} -o json"), input)?
        .success(command)?;
    serde_json::from_str::<serde_json::Value>(&printed)?["changed"]
        .as_bool()
        .context(printed)
}

pub(crate) fn check_is_clean(machine: &Machine) -> Result<()> {
    let traces = shell(machine, TRACES)?;
    ensure!(
        traces.is_empty(),
        "{} still has\n{traces}",
        machine.host().name()
    );
    Ok(())
}

pub(crate) fn stop_router(machine: &Machine) -> Result<()> {
    shell(machine, "kill $(cat /var/lib/weft/lock)")?;
    let has_ended = || {
        Ok(machine
            .run(
                "flock --nonblock /var/lib/weft/lock true && ! pgrep -r D,R,S weft",
                "",
            )?
            .code
            == 0)
    };
    deadline::until_true("the router has ended", SOON, has_ended).map(drop)
}

/// Checks that both `weft status`, with this exit code, and `weft doctor` name a cause.
fn check_explains(machine: &Machine, code: i32, cause: &str) -> Result<()> {
    refused(machine, "status", "", code, cause)?;
    refused(machine, "doctor -o json", "", 1, cause)
}

#[test]
fn the_commands_can_be_repeated_reveal_no_secret_and_are_undone_by_uninstall() -> Result<()> {
    scenario(|fabric| {
        let hosts = Machine::several(fabric, 2)?;
        let mut printed = weft(&hosts[0], "init --range 10.48.0.0/16", "", 0)?;
        let token = weft(&hosts[0], "token", "", 0)?;
        printed += &weft(&hosts[1], "join -", &token, 0)?;
        ensure!(weft(&hosts[1], "ipam allocate --id one", "", 0)?.starts_with("10.48."));

        for (host, again) in hosts.iter().zip(["init", "join -"]) {
            let before = shell(host, IDENTITY)?;
            printed += &weft(host, again, &token, 0)?;
            ensure!(!changes(host, "./weft join -", &token)?);
            refused(host, "init --bridge other", "", 1, "'bridge' cannot change")?;
            refused(host, "uninstall", "y\n", 2, "`weft uninstall --yes`")?;
            refused(host, "reset", "y\n", 2, "`weft reset --yes`")?;
            ensure!(
                shell(host, IDENTITY)? == before,
                "`weft {again}` has changed the host"
            );
            ensure!(shell(host, "stat -c %a /etc/weft/secret")? == "600\n");
            printed += &shell(
                host,
                "cat /var/log/weft.log /etc/weft/weft.toml; ps axeww; weft report",
            )?;
        }
        let secret = shell(&hosts[0], "cat /etc/weft/secret")?;
        let digits = &secret.trim_start_matches("weft-secret-")[..32];
        ensure!(
            !printed.contains(digits) && !printed.contains(token.trim()),
            "a secret is revealed:\n{printed}"
        );

        stop_router(&hosts[1])?;
        refused(&hosts[1], "status", "", 3, "`weft init`")?;
        refused(
            &hosts[1],
            "launch --config /dev/null",
            "",
            2,
            "was made with a secret",
        )?;
        refused(
            &hosts[1],
            "launch --config /dev/null --check",
            "",
            2,
            "was made with a secret",
        )?;
        refused(&hosts[1], "uninstall --yes", "", 3, "must run")?;
        follow_remedy(&hosts[1], Code::NoRouter)?;

        for host in hosts.iter().rev() {
            deadline::until_true("the host leaves", SOON, || {
                weft(host, "uninstall --yes", "", 0).map(|_| true)
            })?;
            check_is_clean(host)?;
            let is_alone = || {
                Ok(!hosts[0]
                    .run("./weft peer list", "")?
                    .stdout
                    .contains("host2"))
            };
            deadline::until_true("host1 forgets host2", SOON, is_alone)?;
        }
        Ok(())
    })
}

#[test]
fn a_host_joins_through_a_peer_that_answers_slowly() -> Result<()> {
    scenario(|fabric| {
        let hosts = Machine::several(fabric, 2)?;
        weft(&hosts[0], "init", "", 0)?;
        let token = shell(&hosts[0], "weft token")?;
        shell(&hosts[0], "kill -STOP $(cat /var/lib/weft/lock)")?;
        std::thread::scope(|scope| {
            let join = scope.spawn(|| hosts[1].run("./weft join -", &token)?.success("weft join"));
            let dials = || Ok(!shell(&hosts[1], "ss -Ht state established dport 6783")?.is_empty());
            deadline::until_true("the new router dials", SOON, dials)?;
            deadline::pause(Duration::from_secs(1));
            shell(&hosts[0], "kill -CONT $(cat /var/lib/weft/lock)")?;
            join.join().expect("the thread does not panic").map(drop)
        })
    })
}

#[test]
fn a_failed_attempt_leaves_the_host_as_it_was() -> Result<()> {
    scenario(|fabric| {
        let hosts = Machine::several(fabric, 2)?;
        weft(&hosts[0], "init", "", 0)?;
        let token = weft(&hosts[0], "token", "", 0)?;

        refused(
            &hosts[1],
            "join -",
            &token[..token.len() - 9],
            2,
            "mistyped or truncated",
        )?;
        check_is_clean(&hosts[1])?;
        refused(
            &hosts[1],
            "init --range 192.0.2.0/24",
            "",
            1,
            "this host is unchanged",
        )?;
        check_is_clean(&hosts[1])?;

        // The token outlives its cluster, and the new cluster on that host refuses its secret.
        weft(&hosts[0], "uninstall --yes", "", 0)?;
        weft(&hosts[0], "init", "", 0)?;
        refused(&hosts[1], "join -", &token, 1, "the token is stale")?;
        check_is_clean(&hosts[1])?;

        let before = shell(&hosts[0], IDENTITY)?;
        refused(&hosts[0], "join -", &token, 1, "belongs to another cluster")?;
        ensure!(
            shell(&hosts[0], IDENTITY)? == before,
            "the host of another cluster has changed"
        );
        Ok(())
    })
}

#[test]
fn another_build_and_other_flags_are_applied_or_taken_back() -> Result<()> {
    const RUNS: &str = "/proc/$(cat /var/lib/weft/lock)/exe";
    const FILES: &str = "cat /etc/weft/weft.toml; ls -A /etc/weft /usr/local/bin";
    scenario(|fabric| {
        let host = &Machine::several(fabric, 1)?[0];
        host.run("cp weft /root/weft && echo next >> /root/weft", "")?
            .success("making another build")?;
        ensure!(changes(host, "./weft init", "")?);
        shell(
            host,
            "ip netns add web; weft attach web; echo 'mtu = 1400 # VPN' >> /etc/weft/weft.toml",
        )?;
        let check_runs = |binary: &str| {
            let check = format!("cmp {binary} /usr/local/bin/weft && cmp {binary} {RUNS}");
            host.run(&check, "")?.success(&check)?;
            shell(host, "weft status attachments | grep web").map(drop)
        };

        // The check refuses the first, and the second shows only when the router binds its port.
        let before = shell(host, FILES)?;
        for (flags, outcome) in [
            ("--gateway --no-sleeve", "is unchanged"),
            ("--listen 192.0.2.99", "previous build"),
        ] {
            let failed = host.run(&format!("/root/weft init {flags}"), "")?;
            ensure!(
                failed.code == 1 && failed.stderr.contains(outcome),
                "{failed:?}"
            );
            ensure!(shell(host, FILES)? == before);
            check_runs("weft")?;
        }

        ensure!(changes(host, "/root/weft init --gateway --mtu 1300", "")?);
        check_runs("/root/weft")?;
        shell(host, "grep -x 'mtu = 1300 # VPN' /etc/weft/weft.toml")?;
        let status: Status = serde_json::from_str(&shell(host, "weft status -o json")?)?;
        ensure!(status.peer.gateway);
        ensure!(!changes(host, "/root/weft init --gateway", "")?);

        shell(
            host,
            "sed -i 's/^gateway = true/gateway = false/' /etc/weft/weft.toml",
        )?;
        ensure!(
            changes(host, "/root/weft init", "")?,
            "an edit by hand is not applied"
        );

        // A key of the newer version stops the rollback before it begins.
        shell(host, "echo 'later = true' >> /etc/weft/weft.toml")?;
        refused(host, "init", "", 2, "from a newer version")?;
        check_runs("/root/weft")?;
        shell(host, "sed -i /^later/d /etc/weft/weft.toml")?;
        ensure!(changes(host, "./weft init", "")?);
        check_runs("weft")
    })
}

#[test]
fn joining_again_spreads_a_rotation_and_a_stale_token_harms_nothing() -> Result<()> {
    const SECRETS: &str = "cat /etc/weft/secret";
    const PID: &str = "cat /var/lib/weft/lock";
    scenario(|fabric| {
        let hosts = Machine::several(fabric, 2)?;
        // Edits the secret file of host1, and returns its token.
        let step = |edit: &str| {
            shell(
                &hosts[0],
                &format!("sed -i \"{edit}\" /etc/weft/secret; kill -HUP $({PID})"),
            )?;
            shell(&hosts[0], "weft token --admin")
        };
        let follow = |token: &str| {
            ensure!(changes(&hosts[1], "./weft join -", token)?);
            ensure!(shell(&hosts[1], SECRETS)? == shell(&hosts[0], SECRETS)?);
            Ok(())
        };
        let ignore = |token: &str, code| {
            let before = shell(&hosts[1], IDENTITY)?;
            refused(&hosts[1], "join -", token, code, "the token is stale")?;
            ensure!(
                shell(&hosts[1], IDENTITY)? == before,
                "a stale token has changed the host"
            );
            Ok(())
        };
        weft(&hosts[0], "init", "", 0)?;
        let old = shell(&hosts[0], "weft token --admin")?;
        weft(&hosts[1], "join -", &old, 0)?;
        let pid = shell(&hosts[1], PID)?;

        let both = step("1i $(weft secret generate)")?;
        follow(&both)?;
        ignore(&old, 0)?;
        let is_spread = || {
            Ok(hosts[0]
                .run("./weft status -o json", "")?
                .stdout
                .contains("no peer needs it"))
        };
        deadline::until_true("host2 uses the new secret", SOON, is_spread)?;
        follow(&step("2d")?)?;
        ensure!(
            !changes(&hosts[1], "./weft join -", &both)?,
            "the retired secret is back"
        );
        ignore(&old, 1)?;
        ensure!(
            shell(&hosts[1], PID)? == pid,
            "a rotation has restarted the router"
        );

        // host2 misses a whole rotation.
        follow(&step("1c $(weft secret generate)")?)
    })
}

#[test]
fn a_program_that_another_user_could_have_planted_is_neither_installed_nor_run() -> Result<()> {
    const UNPACK: &str = "rm -rf /root/archive; install -D -t /root/archive weft; cd /root/archive
        install /bin/true weft-net; install /bin/true weft-connectivity";
    const COMMANDS: [&str; 3] = [
        "connectivity-test",
        "cni install --bin-dir /root/bin --conf-dir /root/conf",
        "init",
    ];
    scenario(|fabric| {
        let host = &Machine::several(fabric, 1)?[0];
        let run = |command: &str| host.run(&format!("/root/archive/weft {command}"), "");
        for opening in [
            "chmod 1777 .",
            "chown 65534 .",
            "chown 65534 weft-*",
            "chgrp 65534 weft-*; chmod g+w weft-*",
            "mkdir -m 777 shared; mv weft-* shared; ln -s shared/* .",
        ] {
            host.run(&format!("{UNPACK}; {opening}"), "")?
                .success(opening)?;
            for command in COMMANDS {
                let outcome = run(command)?;
                ensure!(
                    outcome.code == 1 && outcome.stderr.contains("is not trusted"),
                    "{opening}: {outcome:?}"
                );
            }
            check_is_clean(host)?;
        }

        // A user unpacks the archive, and runs it with sudo.
        host.run(
            &format!("{UNPACK}; chown -R 65534:65534 .; chmod -R g+w ."),
            "",
        )?
        .success("unpacking")?;
        COMMANDS
            .into_iter()
            .try_for_each(|command| run(command)?.success(command).map(drop))
    })
}

#[test]
fn a_router_that_does_not_start_or_hangs_is_explained() -> Result<()> {
    scenario(|fabric| {
        let host = &Machine::several(fabric, 1)?[0];
        weft(host, "init", "", 0)?;
        stop_router(host)?;
        shell(host, "cp -a /etc/weft /root/sound")?;
        for (mistake, cause) in [
            (
                "echo 'metrcs = 1' >> /etc/weft/weft.toml",
                "unknown setting 'metrcs'",
            ),
            ("rm /etc/weft/secret", "cannot read the secret file"),
            (
                "sed -i /^secret-file/d /etc/weft/weft.toml",
                "was made with a secret",
            ),
        ] {
            shell(host, mistake)?;
            check_explains(host, 3, cause)?;
            shell(host, "cp -a /root/sound/. /etc/weft")?;
        }

        // No check foresees this failure, so it comes from the log.
        shell(host, "mkdir -p /run/weft/weft-attach.sock")?;
        weft(host, "init", "", 1)?;
        check_explains(host, 3, "weft-attach.sock")?;
        shell(host, "rmdir /run/weft/weft-attach.sock")?;
        follow_remedy(host, Code::NoRouter)?;

        shell(host, "kill -STOP $(cat /var/lib/weft/lock)")?;
        refused(host, "status", "", 4, "was stopped by a signal")?;
        follow_remedy(host, Code::NoRouter)
    })
}

/// Binds a TCP or UDP port in a process with this name, and returns its pid.
fn hold_port(machine: &Machine, name: &str, protocol: &str, port: u16) -> Result<String> {
    let program = format!(
        "$0 = q({name});
         $port = IO::Socket::INET->new(Proto => q({protocol}), LocalPort => {port}) or die;
         $port->listen;
         if ($pid = fork) {{ print $pid }} else {{ close STDOUT; close STDERR; sleep 300 }}"
    );
    machine
        .run("perl -MIO::Socket", &program)?
        .success("binding a port")
}

#[test]
fn a_port_in_use_names_its_process_and_for_weave_the_guide() -> Result<()> {
    const GUIDE: &str = "docs/migration.md";
    scenario(|fabric| {
        let host = &Machine::several(fabric, 1)?[0];
        for (name, protocol, port) in [
            ("weaver", "tcp", 6783),
            ("game", "udp", 6783),
            ("exporter", "tcp", 6782),
        ] {
            let pid = hold_port(host, name, protocol, port)?;
            for (command, code) in [
                ("init", 1),
                ("launch --secret-file none", 1),
                ("status", 3),
                ("doctor", 1),
            ] {
                let said = weft(host, command, "", code)?;
                ensure!(
                    said.contains(name) && said.contains(&format!("pid {pid})")),
                    "{command}: {said}"
                );
                ensure!(
                    said.contains(GUIDE) == (name == "weaver"),
                    "{command}: {said}"
                );
            }
            shell(
                host,
                &format!("kill {pid}; while ss -Hlntu | grep -q :{port}; do sleep 0.1; done"),
            )?;
        }

        // A router that has run before starts without these ports.
        shell(
            host,
            "ip link add vxlan-6784 up type vxlan id 1 dstport 6784 gbp",
        )?;
        weft(host, "init --trusted-subnets 192.0.2.0/24", "", 0)?;
        stop_router(host)?;
        hold_port(host, "game", "tcp", 6783)?;
        hold_port(host, "resolver", "udp", 53)?;
        weft(host, "init", "", 0)?;
        shell(host, "ip netns add web; weft attach web")?;
        for cause in ["game (pid", "resolver (pid", GUIDE] {
            deadline::until(cause, SOON, || check_explains(host, 0, cause).map(Some))?;
        }
        Ok(())
    })
}

#[test]
fn a_router_reports_its_flags_and_variables_but_no_secret_from_a_file() -> Result<()> {
    scenario(|fabric| {
        let machine = &Machine::several(fabric, 1)?[0];
        weft(machine, "secret generate >/root/secret", "", 0)?;
        machine
            .run("ln -s $PWD/weft /root/weft", "")?
            .success("ln")?;
        let launch = "WEFT_SECRET=$(cat secret) WEFT_PEERS= WEFT_MTU=1300 ./weft launch";
        shell(
            machine,
            &format!("{launch} --secret-file secret --vni 9 >log 2>&1 &"),
        )?;
        let ask = r#"curl -fsS --unix-socket /run/weft/weft.sock --json '{"verb": "settings"}'"#;
        let (answer, _) = deadline::until("the router answers", SOON, || {
            shell(machine, &format!("{ask} http://weft/v1/call")).map(Some)
        })?;
        let expected = serde_json::json!({
            "config": "/etc/weft/weft.toml",
            "overrides": {"mtu": ["1300"], "secret-file": ["/root/secret"], "vni": ["9"]},
            "secret": null,
        });
        let answer: serde_json::Value = serde_json::from_str(&answer)?;
        ensure!(answer["done"]["body"] == expected, "{answer}");
        stop_router(machine)
    })
}

#[test]
fn only_a_first_set_up_refuses_a_range_that_the_host_talks_to() -> Result<()> {
    scenario(|fabric| {
        let machines = Machine::several(fabric, 3)?;
        let [first, second] = [&machines[0], &machines[1]];
        shell(
            first,
            "mkdir -p /run/systemd/resolve
            echo nameserver 10.40.0.53 >/run/systemd/resolve/resolv.conf",
        )?;
        refused(
            first,
            "init",
            "",
            1,
            "resolver 10.40.0.53: use `--range 10.112.0.0/12`",
        )?;
        check_is_clean(first)?;
        weft(first, "init --range 10.112.0.0/12", "", 0)?;

        let desk = machines[2].host();
        desk.netns().ip("address add 10.112.9.9/32 dev lo")?;
        shell(second, "ip route replace default via 192.0.2.3")?;
        let _server = desk
            .netns()
            .run(|| Ok(TcpListener::bind("10.112.9.9:22")?))?;
        let _session = second
            .host()
            .netns()
            .run(|| Ok(TcpStream::connect("10.112.9.9:22")?))?;
        let token = weft(first, "token", "", 0)?;
        refused(second, "join -", &token, 1, "from 10.112.9.9")?;
        check_is_clean(second)?;
        weft(second, "join - --force", &token, 0)?;
        stop_router(second)?;
        shell(second, "ip link delete weft")?;
        weft(second, "init", "", 0).map(drop)
    })
}

#[test]
fn only_a_join_can_be_forced_into_a_wider_lan_and_only_if_the_host_keeps_it() -> Result<()> {
    scenario(|fabric| {
        let machines = Machine::several(fabric, 3)?;
        let [first, second, neighbour] = [&machines[0], &machines[1], &machines[2]];
        weft(first, "init", "", 0)?;
        let token = weft(first, "token", "", 0)?;
        shell(second, "ip address add 10.0.0.2/8 dev eth0")?;
        shell(
            neighbour,
            "ip address add 10.0.0.3/8 dev eth0; ip address add 10.33.0.3/8 dev eth0",
        )?;
        refused(second, "init --force", "", 1, "route to 10.0.0.0/8")?;
        refused(second, "join -", &token, 1, "`--force`")?;
        for (object, what) in [
            ("address VERB 10.33.0.3/32 dev lo", "own address"),
            ("route VERB 198.51.100.0/24 via 10.33.0.3", "gateway"),
            (
                "neighbour VERB 10.33.0.3 dev eth0 lladdr 2:0:0:0:0:1",
                "neighbour",
            ),
        ] {
            shell(second, &format!("ip {}", object.replace("VERB", "add")))?;
            let reason = format!("{what} 10.33.0.3");
            refused(second, "join - --force", &token, 1, &reason)?;
            shell(second, &format!("ip {}", object.replace("VERB", "del")))?;
        }
        check_is_clean(second)?;

        weft(second, "join - --force", &token, 0)?;
        shell(first, "ip netns add web; weft attach web")?;
        shell(second, "ip netns add user; weft attach user; weft expose")?;
        let pings = "ping -c 1 -W 1 10.0.0.3 && ip netns exec user ping -c 1 -W 1 web";
        deadline::until(pings, SOON, || shell(second, pings).map(Some))?;
        weft(second, "uninstall --yes", "", 0)?;
        check_is_clean(second)
    })
}

#[test]
fn a_first_set_up_refuses_an_underlay_in_a_vrf() -> Result<()> {
    scenario(|fabric| {
        let machines = Machine::several(fabric, 2)?;
        let [first, second] = [&machines[0], &machines[1]];
        if !is_supported(shell(second, "ip link add blue up type vrf table 10"))? {
            return Ok(());
        }
        weft(first, "init", "", 0)?;
        let token = weft(first, "token", "", 0)?;
        shell(second, "ip link set eth0 master blue")?;
        refused(second, "join -", &token, 1, "eth0 is in a VRF")?;
        // Another interface helps only if it leads to the peers.
        shell(
            second,
            "ip link add eth1 up type veth; ip address add 198.51.100.1/24 dev eth1",
        )?;
        refused(second, "join -", &token, 1, "eth0 is in a VRF")?;
        refused(second, "init --listen 192.0.2.2", "", 1, "eth0 is in a VRF")?;
        check_is_clean(second)?;
        shell(
            second,
            "ip link set eth0 nomaster; ip link set eth1 master blue",
        )?;
        weft(second, "join -", &token, 0).map(drop)
    })
}

#[test]
fn a_first_set_up_refuses_a_dns_server_on_all_addresses() -> Result<()> {
    scenario(|fabric| {
        let machine = &Machine::several(fabric, 1)?[0];
        let bind = |address: &str| machine.host().netns().run(|| Ok(UdpSocket::bind(address)?));
        let server = bind("[::]:53")?;
        refused(machine, "init", "", 1, "`--no-dns`")?;
        check_is_clean(machine)?;
        shell(
            machine,
            "mkdir /etc/weft; printf 'cluster-id = \"%032d\"' 1 >/etc/weft/weft.toml",
        )?;
        refused(machine, "init --secret-file none", "", 1, "`--no-dns`")?;
        shell(machine, "rm -r /etc/weft")?;
        weft(machine, "init --no-dns", "", 0)?;
        weft(machine, "uninstall --yes", "", 0)?;

        drop(server);
        // A child that another test has just forked may still share the socket.
        let _stub = deadline::until("the port is free", SOON, || bind("127.0.0.53:53").map(Some))?;
        weft(machine, "init", "", 0).map(drop)
    })
}
