//! Runs `examples/counter.rs` as three processes on the loopback interface.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

struct Counter {
    process: Child,
    lines: Receiver<String>,
}

impl Counter {
    fn start(arguments: &[&str]) -> Self {
        let programs = std::env::var_os("WEFT_BIN_DIR").expect("Cargo's runner has set it");
        let mut process = Command::new(Path::new(&programs).join("examples/counter"))
            .arg("127.0.0.1:0")
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()
            .expect("`cargo test` or `cargo build --example counter` has built the example");
        let stdout = BufReader::new(process.stdout.take().expect("it is piped"));
        let (sender, lines) = channel();
        let mut printed = stdout.lines().map_while(Result::ok);
        std::thread::spawn(move || printed.try_for_each(|line| sender.send(line)));
        Self { process, lines }
    }

    /// Waits for a line with this prefix, and returns its rest.
    fn wait_for(&self, prefix: &str) -> String {
        std::iter::from_fn(|| self.lines.recv_timeout(Duration::from_secs(60)).ok())
            .find_map(|line| line.strip_prefix(prefix).map(str::to_owned))
            .unwrap_or_else(|| panic!("the counter did not print `{prefix}`"))
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn three_processes_in_a_chain_agree_on_the_total() {
    let first = Counter::start(&["1"]);
    let second = Counter::start(&["20", &first.wait_for("listening on ")]);
    let third = Counter::start(&["300", &second.wait_for("listening on ")]);
    for counter in [&first, &second, &third] {
        counter.wait_for("total 321");
    }
}
