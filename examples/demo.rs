//! What the demos and the playground share: machines, a terminal to type on, and a web server.

use std::io::{BufRead as _, BufReader, IsTerminal, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_testbed::{Fabric, Machine, deadline};

/// How long the cluster may take to follow a change.
pub const CONVERGENCE: Duration = Duration::from_secs(20);
/// The VIP of the README.
pub const VIP: &str = "192.0.2.50";
/// The pause after each line, so that a reader can follow.
const READING_PACE: Duration = Duration::from_millis(100);

// The styles of the output, as ANSI SGR parameters.
const BOLD_CYAN: &str = "1;36";
const YELLOW: &str = "33";
const GREEN: &str = "32";
const DIM: &str = "2";

/// Runs a demo on an underlay that ends with this process. The first step that fails ends it.
pub fn run(demo: impl FnOnce(&Fabric, &mut Terminal) -> Result<()>) -> ExitCode {
    match Fabric::private().and_then(|fabric| demo(&fabric, &mut Terminal::new())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The terminal may be closed by now.
            let _ = writeln!(std::io::stderr(), "\nfailed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Copies `weft` into the `PATH` of each machine.
///
/// # Errors
/// When the copy fails.
pub fn install(machines: &[Machine]) -> Result<()> {
    for machine in machines {
        machine.shell("install weft /usr/local/bin")?;
    }
    Ok(())
}

/// Makes a cluster of the first three machines, with the lines of the README.
///
/// # Errors
/// When a command fails.
pub fn quick_start(hosts: &[Machine], terminal: &Terminal) -> Result<()> {
    terminal.run(&hosts[0], "weft init")?;
    terminal.run(&hosts[1], "ssh host1 weft token --admin | weft join -")?;
    terminal.run(&hosts[2], "ssh host1 weft token | weft join -")?;
    wait_healthy(&hosts[..3])
}

/// Waits until these hosts reach each other, and none reports a problem.
///
/// # Errors
/// With the status of a host that does not get there.
pub fn wait_healthy(hosts: &[Machine]) -> Result<()> {
    let healthy = format!("is healthy: {} peer", hosts.len() - 1);
    for host in hosts {
        wait_output(host, "weft status", &healthy)?;
    }
    Ok(())
}

/// Repeats a command that changes nothing, until it prints `expected`. Returns that output.
fn wait_output(machine: &Machine, command: &str, expected: &str) -> Result<String> {
    let what = format!(
        "`{command}` on {} prints {expected:?}",
        machine.host().name()
    );
    let (output, _) = deadline::until(&what, CONVERGENCE, || {
        let outcome = machine.run(command, "")?;
        let output = outcome.stdout + &outcome.stderr;
        ensure!(output.contains(expected), "it prints\n{output}");
        Ok(Some(output))
    })?;
    Ok(output)
}

/// Attaches a container with this name on each host, and starts a web server on its port 80.
///
/// # Errors
/// When a command fails.
pub fn start_containers(name: &str, hosts: &[Machine], terminal: &Terminal) -> Result<()> {
    let command = format!("ip netns add {name}; weft attach {name}");
    let shown_host = match hosts {
        [only] => only.host().name(),
        _ => "each",
    };
    terminal.prompt(shown_host, &command)?;

    for host in hosts {
        host.shell(&command)?;
        // A socket stays in the namespace that it was opened in, so any thread can serve it.
        let listener = host
            .netns(name)?
            .run(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80))?))?;
        let page = format!("hello from {name} on {}\n", host.host().name());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // A client that gives up is part of the demo.
                let _ = serve(&client, &page);
            }
        });
    }
    Ok(())
}

/// Answers any HTTP request with `page`.
fn serve(mut client: &TcpStream, page: &str) -> std::io::Result<()> {
    client.set_read_timeout(Some(Duration::from_secs(1)))?;
    for header in BufReader::new(client).lines() {
        if header?.is_empty() {
            break;
        }
    }
    let response = format!(
        "HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{page}",
        page.len()
    );
    client.write_all(response.as_bytes())
}

/// Runs commands on machines, and shows them on standard output.
///
/// Every method fails when standard output is closed.
pub struct Terminal {
    has_colour: bool,
    steps: u32,
}

impl Terminal {
    fn new() -> Self {
        let has_colour = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        Self {
            has_colour,
            steps: 0,
        }
    }

    /// Prints a plain line.
    pub fn line(&self, text: &str) -> Result<()> {
        writeln!(std::io::stdout(), "{text}")?;
        deadline::pause(READING_PACE);
        Ok(())
    }

    /// Prints the numbered heading of the next step.
    pub fn step(&mut self, title: &str) -> Result<()> {
        self.steps += 1;
        self.line(&self.paint(BOLD_CYAN, &format!("\n{}. {title}", self.steps)))
    }

    /// Prints what the demo does to the underlay, or sees there.
    pub fn note(&self, text: &str) -> Result<()> {
        self.line(&self.paint(YELLOW, &format!("* {text}")))
    }

    /// Runs a command once, without showing its output. It must succeed.
    pub fn run(&self, machine: &Machine, command: &str) -> Result<String> {
        self.prompt(machine.host().name(), command)?;
        machine.shell(command)
    }

    /// As [`Self::run`], and shows the first line of the output.
    pub fn show(&self, machine: &Machine, command: &str) -> Result<String> {
        let output = self.run(machine, command)?;
        self.excerpt(&output, "")
    }

    /// Shows a command that changes nothing, and the first line of its output with `expected`.
    /// The command is repeated until it prints that, because the demo types faster than a person.
    pub fn check(&self, machine: &Machine, command: &str, expected: &str) -> Result<String> {
        self.prompt(machine.host().name(), command)?;
        self.excerpt(&wait_output(machine, command, expected)?, expected)
    }

    /// Prints and returns the first line of `output` that contains `words`.
    fn excerpt(&self, output: &str, words: &str) -> Result<String> {
        let line = output
            .lines()
            .find(|line| line.contains(words))
            .context("there is no output")?;
        self.line(&self.paint(GREEN, line))?;
        Ok(line.to_owned())
    }

    fn prompt(&self, host: &str, command: &str) -> Result<()> {
        let prompt = self.paint(DIM, &format!("{host} #"));
        self.line(&format!("{prompt} {}", command.replace('\n', "\n> ")))
    }

    fn paint(&self, code: &str, text: &str) -> String {
        if self.has_colour {
            format!("\x1b[{code}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
    }
}
