//! Detached containers: their events are reported, and a later container inherits nothing from
//! them.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::{Machine, deadline, scenario};

fn run(host: &Machine, commands: &str) -> Result<String> {
    host.run(&format!("set -e; PATH=.:$PATH; {commands}"), "")?
        .success(commands)
}

fn wait_for(host: &Machine, command: &str) -> Result<()> {
    deadline::until_true(command, Duration::from_secs(30), || {
        run(host, command).map(|_| true)
    })
    .map(drop)
}

fn with_router(test: fn(&Machine) -> Result<()>) -> Result<()> {
    scenario(|fabric| {
        let host = &Machine::several(fabric, 1)?[0];
        run(
            host,
            "ip netns add web; ip netns add db; weft launch --secret-file none &> /run/log &",
        )?;
        wait_for(host, "weft prime")?;
        test(host)
    })
}

#[test]
fn events_show_containers_that_came_and_went_between_two_polls() -> Result<()> {
    with_router(|host| {
        run(
            host,
            "weft attach web; weft events &> /run/events & echo $! > /run/pid",
        )?;
        wait_for(host, "grep web /run/events")?;
        run(
            host,
            "kill -STOP $(cat /run/pid); weft attach db; weft detach db; weft detach web; weft \
             attach web",
        )?;
        run(host, "kill -CONT $(cat /run/pid)")?;
        wait_for(host, "[ $(grep -c container /run/events) = 5 ]")?;
        let events = run(host, "grep -oE '(web|db) .*tached' /run/events")?;
        let expected = [
            "web  is attached",
            "db  is attached",
            "db  was detached",
            "web  was detached",
            "web  is attached",
        ];
        ensure!(events.lines().eq(expected), "{events}");
        Ok(())
    })
}

#[test]
fn the_resolver_file_goes_with_the_last_attachment_of_its_namespace() -> Result<()> {
    with_router(|host| {
        run(
            host,
            "weft attach db; weft attach --id second --ifname eth1 db; weft detach --id second db",
        )?;
        run(
            host,
            "weft attach web; test -e /etc/netns/web/resolv.conf; ip netns delete web",
        )?;
        wait_for(host, "test ! -e /etc/netns/web")?;
        run(host, "test -e /etc/netns/db/resolv.conf").map(drop)
    })
}

#[test]
fn a_container_is_detached_by_its_name_unless_another_one_shares_it() -> Result<()> {
    with_router(|host| {
        run(host, "ip netns exec web sleep 600 &> /dev/null &")?;
        wait_for(host, "weft attach --name shop pid:$(ip netns pids web)")?;
        let refused = host.run("./weft attach --name shop db; ./weft detach shop", "")?;
        ensure!(
            refused.code == 2 && refused.stderr.contains("several"),
            "{refused:?}"
        );
        run(
            host,
            "weft detach db; weft detach shop; weft status attachments | grep 'no attachments'",
        )
        .map(drop)
    })
}

#[test]
fn the_resolver_file_follows_the_search_domains_of_the_host_until_it_is_edited() -> Result<()> {
    with_router(|host| {
        let search_after_attach = |line: &str| {
            let attach = "unshare --mount sh -c 'mount --bind /run/conf /etc/resolv.conf && weft \
                          attach web'";
            run(host, &format!("echo {line} > /run/conf; {attach}"))?;
            run(host, "grep ^search /etc/netns/web/resolv.conf")
        };
        ensure!(
            search_after_attach("search a.test b.test")?.trim()
                == "search weft.internal a.test b.test"
        );
        ensure!(search_after_attach("domain c.test")?.trim() == "search weft.internal c.test");
        run(
            host,
            "sed -i s/c.test/own.test/ /etc/netns/web/resolv.conf; weft detach web",
        )?;
        ensure!(search_after_attach("domain d.test")?.trim() == "search weft.internal own.test");
        Ok(())
    })
}

#[test]
fn a_namespace_resolves_names_whatever_the_nsswitch_of_the_host_says() -> Result<()> {
    with_router(|host| {
        run(
            host,
            "echo 'hosts: files [NOTFOUND=return] dns' >/etc/nsswitch.conf",
        )?;
        run(
            host,
            "mkdir -p /etc/netns/db; cp /etc/nsswitch.conf /etc/netns/db",
        )?;
        run(host, "weft attach web; weft attach db")?;
        wait_for(host, "ip netns exec web getent ahostsv4 db")?;
        run(
            host,
            "weft detach web; weft detach db; test ! -e /etc/netns/web",
        )?;
        run(host, "grep NOTFOUND /etc/netns/db/nsswitch.conf").map(drop)
    })
}

#[test]
fn a_reset_keeps_the_resolver_files_of_another_router() -> Result<()> {
    with_router(|host| {
        let second = "WEFT_SOCKET=/run/second.sock WEFT_STATE_DIR=/run/second nsenter \
                      --net=/run/netns/second weft";
        run(
            host,
            &format!(
                "ip netns add second; ip -n second link set lo up
                {second} launch --secret-file none &> /run/log2 &"
            ),
        )?;
        wait_for(host, &format!("{second} prime"))?;
        run(
            host,
            &format!("weft attach web; {second} attach db; weft reset --yes"),
        )?;
        run(
            host,
            "test ! -e /etc/netns/web; test -e /etc/netns/db/resolv.conf; kill $(ip netns pids \
             second)",
        )?;
        wait_for(host, "test -z \"$(ip netns pids second)\"")?;
        run(
            host,
            &format!("{second} reset --force; test ! -e /etc/netns/db"),
        )
        .map(drop)
    })
}
