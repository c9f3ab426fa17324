//! `weft peer remove` locks a member out.

use anyhow::{Context as _, Result, ensure};
use weft_tests::host::{peer, relays};
use weft_tests::problems::{Code, wait_problem};
use weft_tests::wan::{Edge, Wan};
use weft_tests::{Container, deadline, scenario};

use super::{SECOND, SOON, Server, arrives, cluster, servers, wait_arrives};

const TRUSTED: &str = "--trusted-subnets 10.99.0.0/24";
const COPY_DISK: &str = "tar -C / -cf /root/disk.tar etc/weft var/lib/weft";
const RESTORE_DISK: &str = "rm -rf /var/lib/weft; tar -C / -xf /root/disk.tar";

/// Removes a running host. 2 s later, no packet may pass between its container and ours.
fn check_lockout(
    admin: &Server<'_>,
    nickname: &str,
    stolen: &Container,
    ours: &Container,
) -> Result<()> {
    wait_arrives(stolen, ours)?;
    wait_arrives(ours, stolen)?;
    let printed: serde_json::Value = admin
        .weft(&format!("peer remove --force {nickname} -o json"))?
        .parse()?;
    let removed = &printed["removed"][0];
    ensure!(
        removed["nickname"] == nickname && removed["locked_out"] == true,
        "{printed}"
    );
    deadline::pause(2 * SECOND);
    ensure!(!arrives(stolen, ours)?, "{nickname} still gets packets in");
    ensure!(!arrives(ours, stolen)?, "{nickname} still receives packets");
    Ok(())
}

fn lock_out_on(datapath: &str, flags: &str) -> Result<()> {
    scenario(|fabric| {
        let [admin, member, thief] = &cluster(fabric, flags)?;
        let [first, ours, stolen] = &[
            admin.attach("first")?,
            member.attach("ours")?,
            thief.attach("stolen")?,
        ];
        thief.host().wait_datapath(member.host(), datapath, SOON)?;
        member.host().wait_datapath(thief.host(), datapath, SOON)?;
        wait_arrives(stolen, ours)?;
        admin.says("peer remove host3", 1, "--force")?;
        if datapath != "sleeve" {
            // The kernel goes on sending, like a router that ignores its removal.
            thief.shell("kill -STOP $(cat /var/lib/weft/lock)")?;
        }
        check_lockout(admin, "host3", stolen, ours)?;
        member.weft(&format!("ipam claim --id heir {}", stolen.address()))?;
        wait_arrives(first, ours)
    })
}

#[test]
fn a_removed_member_gets_no_packet_through_on_sleeve() -> Result<()> {
    lock_out_on("sleeve", "")
}

#[test]
fn a_removed_member_gets_no_packet_through_on_fastpath() -> Result<()> {
    lock_out_on("fastpath", TRUSTED)
}

#[test]
fn a_removed_member_gets_no_packet_through_with_native_routing() -> Result<()> {
    lock_out_on("native", &format!("{TRUSTED} --native-routing eth0"))
}

#[test]
fn a_removed_member_gets_no_packet_through_a_relay() -> Result<()> {
    scenario(|fabric| {
        let [admin, relay, thief] = &servers(fabric)?;
        fabric.cut(admin.host(), thief.host())?;
        admin.weft("init")?;
        relay.join(admin, "")?;
        thief.join(admin, "")?;
        deadline::until_true("host2 relays", SOON, || {
            Ok(relays(thief.host(), admin.host())? == ["host2"])
        })?;
        check_lockout(
            admin,
            "host3",
            &thief.attach("stolen")?,
            &admin.attach("ours")?,
        )
    })
}

/// ```text
///   paris1 ══ internet ══ NAT ── office1 ── office2
/// ```
#[test]
fn a_host_behind_a_gateway_joins_with_one_command_and_is_locked_out_with_one() -> Result<()> {
    scenario(|fabric| {
        let hosts = [
            fabric.host_on("paris1", &[0])?,
            fabric.host_on("office1", &[1])?,
            fabric.host_on("office2", &[1])?,
        ];
        let wan = Wan::new(fabric, &hosts)?;
        wan.allow_only(&[6783])?;
        wan.set_edge(1, Edge::Nat)?;
        let [admin, gateway, thief] = hosts.map(|host| Server::new(fabric, host));
        let [admin, gateway, thief] = &[admin?, gateway?, thief?];
        let hint = admin.weft("init --site paris --gateway")?;
        ensure!(hint.contains("--site NAME --gateway quic://"), "{hint}");
        gateway.join(admin, "--site office --gateway")?;
        thief.join(admin, "--site office")?;
        thief.wait_healthy()?;
        let ours = admin.attach("ours")?;
        check_lockout(admin, "office2", &thief.attach("stolen")?, &ours)?;
        check_lockout(admin, "office1", &gateway.attach("edge")?, &ours)
    })
}

#[test]
fn a_removed_member_stays_out_after_a_restart_with_a_copy_of_its_disk_and_with_its_token()
-> Result<()> {
    scenario(|fabric| {
        let [admin, thief] = &servers(fabric)?;
        admin.weft("init")?;
        let join = format!("join {}", admin.weft("token --reusable")?);
        thief.weft(&join)?;
        let [ours, stolen] = &[admin.attach("ours")?, thief.attach("stolen")?];
        wait_arrives(stolen, ours)?;
        thief.stop()?;
        thief.shell(COPY_DISK)?;
        admin.wait_peers(&[])?;
        let printed = admin.weft("peer remove host2")?;
        admin.shell(
            printed
                .split('`')
                .nth(1)
                .filter(|command| command.contains("token revoke"))
                .context("no advice")?,
        )?;
        admin.shell("kill -KILL $(cat /var/lib/weft/lock); flock /var/lib/weft/lock true")?;
        admin.launch("")?;

        for attempt in [
            "true",
            "rm -f /var/lib/weft/{state,directory}*",
            RESTORE_DISK,
        ] {
            thief.shell(attempt)?;
            thief.launch(&admin.host().address().to_string())?;
            wait_problem(thief.host(), Code::NotAuthorized)?;
            ensure!(
                !arrives(stolen, ours)? && admin.host().status()?["peers"][0].is_null(),
                "after `{attempt}`"
            );
            thief.stop()?;
        }
        thief.says(
            &format!("join {}", admin.weft("token")?),
            1,
            "`weft reset --force`",
        )?;
        thief.weft("reset --force")?;
        thief.says(&join, 1, "the token was revoked")?;
        thief.join(admin, "")?;
        wait_arrives(&thief.attach("forgiven")?, ours)
    })
}

#[test]
fn a_host_that_was_off_drops_a_removed_member_once_it_meets_an_informed_one() -> Result<()> {
    scenario(|fabric| {
        let [admin, informed, late, thief] = &cluster(fabric, "")?;
        let [ours, behind, stolen] = &[
            informed.attach("ours")?,
            late.attach("behind")?,
            thief.attach("stolen")?,
        ];
        wait_arrives(stolen, behind)?;
        late.stop()?;
        fabric.partition(
            &[admin.host(), informed.host()],
            &[late.host(), thief.host()],
        )?;
        admin.weft("peer remove --force host4")?;
        informed
            .host()
            .wait_status("host4 is gone", SOON, |status| {
                peer(status, "host4").is_none()
            })?;
        admin.stop()?;
        late.launch("")?;
        wait_arrives(stolen, behind)?;

        fabric.heal()?;
        fabric.cut(informed.host(), thief.host())?;
        late.host().wait_status("host4 is gone", SOON, |status| {
            peer(status, "host4").is_none()
        })?;
        deadline::until_true("the data plane follows", SOON, || {
            Ok(!arrives(stolen, behind)?)
        })?;
        wait_arrives(behind, ours)?;
        ensure!(
            !arrives(stolen, behind)? && !arrives(stolen, ours)?,
            "the removed host is back"
        );
        Ok(())
    })
}

#[test]
fn a_host_that_has_left_can_be_locked_out() -> Result<()> {
    scenario(|fabric| {
        let [admin, thief] = &cluster(fabric, "")?;
        thief.stop()?;
        thief.shell(COPY_DISK)?;
        thief.launch("")?;
        thief.wait_peers(&["host1"])?;
        thief.weft("uninstall --yes")?;
        admin.host().wait_status("host2 has left", SOON, |status| {
            status["peers"][0].is_null()
        })?;
        admin.says("peer remove host2", 0, "locked it out")?;
        thief.shell(RESTORE_DISK)?;
        thief.launch("")?;
        thief.wait_refused("revoked")
    })
}

#[test]
fn a_removed_host_gives_up_its_vip_and_allocates_nothing() -> Result<()> {
    scenario(|fabric| {
        let [admin, member] = &cluster(fabric, "")?;
        let wait_owner = |name: &str| {
            admin
                .host()
                .wait_status("the VIP has its owner", SOON, |status| {
                    status["published"][0]["host"] == name
                })
        };
        let _backend = member.attach("web")?;
        admin.weft("publish 10.99.0.50:80 web:80")?;
        wait_owner("host2")?;
        admin.weft("peer remove --force host2")?;
        wait_owner("host1")?;
        member.wait_refused("revoked")?;
        member.says("ipam allocate --id late", 1, "this host was removed")
    })
}

#[test]
fn a_host_that_is_shut_out_without_proof_yields_the_vip_that_it_cannot_serve() -> Result<()> {
    scenario(|fabric| {
        let [admin, member] = &cluster(fabric, "")?;
        let has_vip = |host: &Server<'_>| Ok(host.shell("ip address")?.contains("10.99.0.50"));
        let _old = member.attach("web")?;
        admin.weft("publish 10.99.0.50:80 web:80")?;
        deadline::until_true("host2 owns the VIP", SOON, || has_vip(member))?;
        admin.shell("ip netns add new; ./weft attach --name web new")?;
        member.weft("detach web")?;
        admin.weft("secret rotate")?;
        admin.weft("secret retire --force")?;
        fabric.block_all_udp(admin.host(), member.host())?;
        deadline::until_true("host1 takes the VIP", SOON, || {
            Ok(has_vip(admin)? && !has_vip(member)?)
        })
        .map(drop)
    })
}

#[test]
fn a_nickname_of_two_hosts_means_the_dead_one_only_for_a_removal() -> Result<()> {
    scenario(|fabric| {
        let [admin, member] = &cluster(fabric, "")?;
        let old = member.host().peer_name()?;
        member.lose_disk()?;
        member.join(admin, "")?;
        admin.says("route 192.0.2.0/24 host2", 1, "ambiguous")?;
        admin.wait_peers(&["host2"])?;
        admin.says("peer remove --force host2", 1, "ambiguous")?;
        admin.says("peer remove host2", 0, &old)?;
        member.wait_healthy()?;
        admin.says("peer remove --force host2", 0, &member.host().peer_name()?)?;
        member.wait_refused("revoked")
    })
}

#[test]
fn tidying_up_leaves_the_token_of_a_fleet_open_and_locks_out_only_what_is_named() -> Result<()> {
    scenario(|fabric| {
        let [admin, replaced, restarting] = &servers(fabric)?;
        admin.weft("init")?;
        let join = format!("join {}", admin.weft("token --reusable")?);
        replaced.weft(&join)?;
        restarting.weft(&join)?;
        replaced.lose_disk()?;
        admin.wait_peers(&["host3"])?;
        admin.says("peer remove host2", 0, "locked it out")?;
        replaced.weft(&join)?;

        let [ours, theirs] = &[admin.attach("ours")?, restarting.attach("theirs")?];
        restarting.stop()?;
        admin.wait_peers(&["host2"])?;
        deadline::until("the vote", SOON, || {
            admin
                .says("peer remove --unreachable", 0, "can come back")
                .map(Some)
        })?;
        restarting.launch("")?;
        wait_arrives(theirs, ours)
    })
}
