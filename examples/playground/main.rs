//! The cluster of the demo, left running, with a shell on any host and the map in a browser.
//!
//! There is no cleanup code. The kernel removes the namespaces and their processes when this
//! process ends, by whatever signal.

use std::io::{BufRead as _, BufReader, Write as _, stdin, stdout};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitCode, Stdio};

use anyhow::{Context as _, Result};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{getpgrp, tcsetpgrp};
use weft_examples::{Terminal, VIP, install, quick_start, start_containers};
use weft_testbed::{Fabric, Machine, host, sys};

const IDEAS: &str = "
Things to try:
  host1 # weft status
  host1 # ip netns exec app curl db
  host2 # ip link set eth0 down                 # watch the map, then set it up
  host4 # ssh host1 weft token | weft join -
  laptop # curl 192.0.2.50

Each host has its own /etc, /root, /run, /var/lib and /var/log. Other
directories are this machine's. `exit` brings you back to this question.";

fn main() -> ExitCode {
    weft_examples::run(playground)
}

fn playground(fabric: &Fabric, terminal: &mut Terminal) -> Result<()> {
    std::thread::spawn(exit_on_hangup);
    let mut machines = Machine::several(fabric, 4)?;
    machines.push(Machine::numbered(fabric, fabric.host("laptop")?, 100)?);
    install(&machines)?;
    for machine in &machines {
        machine
            .run("cat >/root/.bashrc", include_str!("bashrc"))?
            .success("writing .bashrc")?;
    }
    quick_start(&machines, terminal)?;
    start_containers("app", &machines[..1], terminal)?;
    start_containers("db", &machines[1..2], terminal)?;
    start_containers("web", &machines[..3], terminal)?;
    terminal.run(&machines[0], &format!("weft publish {VIP}:80 web:80"))?;

    let (_map, url) = serve_map(&machines[0])?;
    terminal.line(&format!("\nOpen host1's map: {url}\n{IDEAS}"))?;
    while let Some(machine) = choose(&machines)? {
        open_shell(machine, &url)?;
    }
    terminal.line("The playground is removed.")
}

/// Ends the playground when its terminal is closed. SIGHUP may not get here through make and sudo.
fn exit_on_hangup() {
    let terminal = stdout();
    // Without events to wait for, only a hangup or an error ends the call.
    let mut watched = [PollFd::new(terminal.as_fd(), PollFlags::empty())];
    if poll(&mut watched, PollTimeout::NONE).is_ok() {
        std::process::exit(0);
    }
}

/// Starts `weft map` on this machine's loopback, and returns its URL.
fn serve_map(machine: &Machine) -> Result<(Child, String)> {
    let mut command = Command::new(host::binary()?);
    command
        .args(["map", "--no-open", "--socket"])
        .arg(machine.host().socket())
        // This machine may have a configuration of its own.
        .env("WEFT_CONFIG", "/dev/null")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    sys::die_with_parent(&mut command);

    let mut map = command.spawn()?;
    let output = BufReader::new(map.stdout.as_mut().context("`weft map` has no output")?);
    let url = output.lines().next().context("`weft map` has failed")??;
    Ok((map, url))
}

/// Asks for a machine. Returns `None` when the user leaves.
fn choose(machines: &[Machine]) -> Result<Option<&Machine>> {
    let names: Vec<&str> = machines
        .iter()
        .map(|machine| machine.host().name())
        .collect();
    loop {
        write!(
            stdout(),
            "\nOpen a shell on {}, or quit? [host1] ",
            names.join(", ")
        )?;
        stdout().flush()?;
        let Some(answer) = stdin().lines().next().transpose()? else {
            return Ok(None);
        };
        let name = match answer.trim() {
            "quit" | "q" | "exit" => return Ok(None),
            "" => "host1",
            name => name,
        };
        let chosen = machines.iter().find(|one| one.host().name() == name);
        match chosen {
            Some(machine) => return Ok(Some(machine)),
            None => writeln!(stdout(), "There is no host '{name}'.")?,
        }
    }
}

fn open_shell(machine: &Machine, map_url: &str) -> Result<()> {
    machine
        .bash()?
        .arg("-i")
        .env("HOME", "/root")
        .env("MAP_URL", map_url)
        .status()?;

    // Bash cannot hand the terminal back to a process group outside its PID namespace. Taking it
    // from the background would raise SIGTTOU.
    let stop = SigSet::from(Signal::SIGTTOU);
    stop.thread_block()?;
    // This fails without a terminal, and then nothing needs to be restored.
    let _ = tcsetpgrp(stdin(), getpgrp());
    Ok(stop.thread_unblock()?)
}
