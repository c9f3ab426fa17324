//! Tests of the whole CLI: from arguments to exit code and output.

pub(crate) mod variants;

use std::{
    io::{self, Write},
    sync::{Arc, Mutex},
};

use super::*;

/// Captures output.
#[derive(Clone, Default)]
struct Printed(Arc<Mutex<Vec<u8>>>);

impl Printed {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for Printed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs a command line; returns the exit code and what was printed or the error.
fn weft(line: &str) -> (ExitCode, String) {
    let printed = Printed::default();
    let mut output = Output::into(printed.clone(), io::sink());
    match run(
        std::iter::once("weft")
            .chain(line.split_whitespace())
            .map(OsString::from),
        &mut output,
    ) {
        Ok(code) => (code, printed.text()),
        Err(error) => (error.exit_code(), error.to_string()),
    }
}

/// A socket without a router.
const NO_ROUTER: &str = "--socket /no/such/dir/weft.sock";

#[test]
fn malformed_arguments_are_usage_errors_in_one_line() {
    for line in [
        "frobnicate",
        "status everything",
        "-o yaml status",
        "peer add",
        "peer add host:0",
        "peer add fd00::1",
        "connect a/b",
        "peer forget host:x",
        "policy remove",
        "policy remove --all web",
        "forget",
        "peer remove",
        "rmpeer a --unreachable",
        "attach",
        "attach pid:x",
        "attach --address 10.32.0.0/99 c1",
        "attach --address nonsense c1",
        "attach --ifname a/b c1",
        "attach --timeout soon c1",
        "attach a b",
        "detach",
        "detach pid:",
        "expose 10.32.0.1/33",
        "hide now",
        "ping",
        "ping -c 0 host2",
        "capture --count 0",
        "ipam allocate",
        "ipam allocate --id",
        "ipam allocate --id a 10.32.0.1/24",
        "ipam claim --id a",
        "ipam claim --id a 10.32.0.300/12",
        "ipam release",
        "ipam lookup 10.32.0.1/12",
        "prime --timeout -1",
        "reset --hard",
        "token --ttl soon",
        "token --admin list",
        "token revoke",
        "token revoke host2",
        "completions tcsh9",
    ] {
        let (code, message) = weft(line);
        assert_eq!(code, ExitCode::Usage, "weft {line}: {message}");
        assert!(
            !message.is_empty() && !message.contains('\n'),
            "weft {line}: {message:?}"
        );
    }
}

#[test]
fn a_command_line_without_a_command_prints_the_usage() {
    // A flag before the command, or its environment variable, changes nothing.
    for line in [
        "",
        "peer",
        "ipam",
        "secret",
        "cni",
        "-o json",
        "--socket /x peer",
    ] {
        let (stdout, stderr) = (Printed::default(), Printed::default());
        let mut output = Output::into(stdout.clone(), stderr.clone());
        let arguments = std::iter::once("weft")
            .chain(line.split_whitespace())
            .map(OsString::from);
        assert_eq!(
            run(arguments, &mut output).unwrap(),
            ExitCode::Usage,
            "weft {line}"
        );
        assert!(stderr.text().contains("Usage: weft") && stderr.text().contains("Commands:"));
        assert_eq!(
            stderr.text().contains("Lock a host out"),
            line.contains("peer"),
            "weft {line}"
        );
        assert_eq!(stdout.text(), "");
    }
}

#[test]
fn without_a_router_every_request_exits_with_3() {
    for line in [
        "status",
        "status peers",
        "-o json status",
        "status --json",
        "status names",
        "policy apply -f ../../examples/docker/policy.yaml",
        "policy apply --prune -f ../../examples/docker/policy.yaml",
        "report",
        "peer add host2 10.0.0.3:7000 [fd00::1]:6783 quic://far",
        "peer connect host2",
        "connect --replace host2",
        "peer forget host2",
        "forget host2",
        "peer remove --force host2",
        "peer remove --unreachable --force",
        "rmpeer 1111222233334444",
        "peer list",
        "status --watch",
        "ping host2",
        "events",
        "capture icmp",
        "map",
        "detach no-such-namespace",
        "detach --id x /run/netns/gone",
        "expose",
        "expose 10.32.0.1/12",
        "hide",
        "ipam allocate --id a",
        "ipam allocate --id a 10.32.4.0/24 --timeout 1s",
        "ipam claim --id a 10.32.0.5/12",
        "ipam claim 10.32.0.5 --id a",
        "ipam release --id a",
        "ipam lookup --id a",
        "prime --timeout 100ms",
        "token",
        "token --ttl 10m --reusable --admin",
        "token list",
        "token revoke 5f1c09a2b7e4-3",
        "entries",
        "entries renew",
        "entries keep policy/web",
        "doctor --plan",
        "reset --yes",
    ] {
        for line in [format!("{NO_ROUTER} {line}"), format!("{line} {NO_ROUTER}")] {
            let (code, message) = weft(&line);
            assert_eq!(code, ExitCode::NoRouter, "weft {line}: {message}");
            assert!(
                message.contains("/no/such/dir/weft.sock"),
                "weft {line}: {message}"
            );
        }
    }
}

#[test]
fn a_missing_namespace_is_reported_without_a_router() {
    let (code, message) = weft(&format!("{NO_ROUTER} attach no-such-namespace"));
    assert_eq!(code, ExitCode::Failed);
    assert!(
        message.starts_with("no network namespace at /run/netns/no-such-namespace; "),
        "{message}"
    );
    assert!(
        message.contains("pid:$(docker inspect -f '{{.State.Pid}}' no-such-namespace)"),
        "{message}"
    );
    let (code, message) = weft(&format!("{NO_ROUTER} attach /proc/self/ns/net"));
    assert_eq!(code, ExitCode::Failed);
    assert!(
        message.contains("the host's own network namespace"),
        "{message}"
    );
    let (code, message) = weft(&format!("{NO_ROUTER} attach /etc/passwd"));
    assert_eq!(
        (code, message.as_str()),
        (ExitCode::Failed, "/etc/passwd is not a network namespace")
    );
}

#[test]
fn the_config_file_applies_to_every_command_and_its_errors_are_usage_errors() {
    let dir = weft_testbed::Directory::new();
    let file = dir.path().join("weft.toml");
    let given = format!("--config {}", file.display());
    let (code, text) = weft(&format!("{given} status"));
    assert!(
        code == ExitCode::Usage && text.contains("No such file"),
        "{text}"
    );
    std::fs::write(
        &file,
        "socket = \"/no/such/dir/other.sock\"\npeers = [\"quic://far\"]\n",
    )
    .unwrap();
    let (code, text) = weft(&format!("{given} status"));
    assert!(
        code == ExitCode::NoRouter && text.contains("/no/such/dir/other.sock"),
        "{text}"
    );
    let (code, text) = weft(&format!("launch --nickname h {given}"));
    assert!(
        code == ExitCode::Usage && text.contains("quic://far:6783: QUIC links require --gateway"),
        "{text}"
    );
    std::fs::write(&file, "mtu = 1400\nnick-name = \"h\"\n").unwrap();
    let expected = format!(
        "{}, line 2: unknown setting 'nick-name'; did you mean 'nickname'? If it is from a newer \
         version of Weft, remove it or install that version",
        file.display()
    );
    for command in ["launch", "init"] {
        assert_eq!(
            weft(&format!("{command} {given}")),
            (ExitCode::Usage, expected.clone())
        );
    }
    assert_eq!(
        weft(&format!("status {NO_ROUTER} {given}")).0,
        ExitCode::NoRouter
    );
}

#[test]
fn every_command_has_a_man_page() {
    let dir = weft_testbed::Directory::new();
    let (code, text) = weft(&format!("man {}", dir.path().display()));
    assert_eq!(code, ExitCode::Done, "{text}");
    let page = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
    assert!(
        page("weft.1").contains("weft\\-launch(1)"),
        "{}",
        page("weft.1")
    );
    assert!(
        page("weft-launch.1").contains("trusted\\-subnets")
            && page("weft-peer-add.1").contains("replace")
    );
}

#[test]
fn doctor_works_without_a_router() {
    let (code, text) = weft(&format!("{NO_ROUTER} doctor --state-dir /no/such/state"));
    assert_eq!(code, ExitCode::Failed);
    assert!(
        text.contains("no router answers on /no/such/dir/weft.sock"),
        "{text}"
    );
    assert!(text.contains("/no/such/state holds no state yet"), "{text}");
    assert!(text.contains("UDP 6784"), "{text}");
    let (code, text) = weft(&format!("{NO_ROUTER} doctor -o json"));
    assert_eq!(code, ExitCode::Failed);
    assert_problem(&text, weft_api::Code::NoRouter);
    let (_, text) = weft("--socket /dev/null doctor -o json --state-dir /no/such/state");
    assert_eq!(
        assert_problem(&text, weft_api::Code::LaunchHindered).subject,
        "/dev/null"
    );
}

/// Returns the first error with this code in the JSON of `weft doctor`.
fn assert_problem(json: &str, code: weft_api::Code) -> weft_api::Problem {
    let problems = serde_json::from_str::<weft_api::Diagnosis>(json)
        .unwrap()
        .problems;
    problems
        .into_iter()
        .find(|problem| problem.code == code && problem.is_error())
        .expect(json)
}

#[test]
fn some_commands_need_no_router() {
    assert_eq!(
        weft("version"),
        (
            ExitCode::Done,
            format!("weft {}\n", env!("CARGO_PKG_VERSION"))
        )
    );
    assert_eq!(
        weft("version -o json").1,
        format!("{{\n  \"version\": \"{}\"\n}}\n", env!("CARGO_PKG_VERSION"))
    );
    assert_eq!(weft("--version"), weft("version"));
    for line in [
        "help",
        "--help",
        "help peer",
        "launch --help",
        "peer --help",
        "ipam allocate --help",
    ] {
        let (code, text) = weft(line);
        assert_eq!(code, ExitCode::Done, "weft {line}");
        assert!(text.contains("Usage: weft"), "{text}");
    }
    for shell in ["bash", "zsh", "fish"] {
        let (code, script) = weft(&format!("completions {shell}"));
        assert_eq!(code, ExitCode::Done);
        assert!(script.contains("weft"), "{shell}");
    }
}

#[test]
fn each_secret_has_256_new_random_bits() {
    let (code, first) = weft("secret generate");
    let (_, second) = weft("secret generate");
    assert_eq!(code, ExitCode::Done);
    assert!(
        weft_api::Token::Secret.read_key(first.trim_end()).is_ok(),
        "{first}"
    );
    assert_ne!(first, second);
}

#[test]
fn a_usage_error_is_one_line_with_the_tip() {
    let (_, message) = weft("staus");
    assert_eq!(
        message,
        "unknown command 'staus'; did you mean `weft status`?"
    );
    let (_, message) = weft("ipam claim --id a 10.32.0.300/12");
    assert_eq!(
        message,
        "invalid value '10.32.0.300/12' for '<CIDR>': expected an IPv4 address with an optional \
         prefix length, such as 10.32.0.5/12"
    );
}

#[test]
fn typos_and_commands_of_other_tools_get_a_hint() {
    for (line, hint) in [
        ("up", "weft init"),
        ("down", "systemctl stop weft"),
        ("restart", "systemctl restart weft"),
        ("restrat", "systemctl restart weft"),
        ("ps -a", "weft status attachments"),
        ("inspect web", "weft status names"),
        ("logs -f", "journalctl -u weft"),
        ("atach web", "weft attach"),
        ("doc", "weft doctor"),
        ("peer ad host2", "weft peer add"),
        ("attach c1 c2", "weft attach c2"),
        ("launch --resume", "weft peer add HOST"),
        ("status host2", "weft ping host2"),
        ("status conections", "weft status connections"),
        ("launch --password x", "weft secret generate"),
        ("peer add -x", "weft peer add --help"),
        ("get peer", "weft --help"),
        ("frobnicate", "weft --help"),
    ] {
        let (code, message) = weft(line);
        assert_eq!(code, ExitCode::Usage, "weft {line}");
        assert!(
            message.contains(&format!("`{hint}`")) && !message.contains("reset"),
            "weft {line}: {message}"
        );
    }
}

#[test]
fn the_command_lines_of_weave_get_a_hint() {
    for (line, hint) in [
        ("launch-router --no-dns", "`weft launch`"),
        ("launch --no-restart", "leave it out"),
        ("launch --log-level=debug", "use --log"),
        ("launch -H tcp://0.0.0.0:12375", "no Docker API proxy"),
        ("launch --host 192.0.2.1", "use --listen"),
        ("env --restore", "docker run --network weft"),
        ("run 10.32.1.5/24 -ti ubuntu", "docker run --network weft"),
        (
            "attach 10.32.1.5/24 web",
            "`weft attach --address 10.32.1.5/24 NETNS`",
        ),
        (
            "attach ip:10.32.1.5/24 net:default web",
            "--address 10.32.1.5/24 ",
        ),
        ("attach net:10.32.2.0/24 web", "whole range"),
        (
            "attach --address 10.32.1.5/24 web db",
            "one container at a time",
        ),
        ("detach 10.32.1.5/24 web", "removes all addresses"),
        ("expose -h host1.weave.local", "its nickname"),
        ("expose 10.32.1.1/24 -h host1.weave.local", "its nickname"),
        ("hide 10.32.1.1/24", "removes all addresses"),
        ("status dns", "`weft status names`"),
    ] {
        let (code, message) = weft(line);
        assert!(
            code == ExitCode::Usage && message.contains(hint),
            "weft {line}: {message}"
        );
    }
    assert_eq!(weft("expose -h").0, ExitCode::Done);
}

#[test]
fn the_argument_definitions_are_consistent() {
    Args::command().debug_assert();
}
