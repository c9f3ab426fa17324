//! Waits for a problem on a real host, and follows its remedy.
//!
//! `tests/lints/problems.rs` fails unless every code is passed to [`wait_problem`] or to a unit
//! test's `assert_problem`, and every code with commands to [`follow_remedy`]. Write the code in
//! the call itself.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
pub use weft_api::{Code, Problem};
use weft_testbed::{Host, deadline, host};

const LIMIT: Duration = Duration::from_secs(40);

/// Returns the problems that `weft status -o json` lists.
///
/// # Errors
/// If no router answers.
pub fn in_status(host: &Host) -> Result<Vec<Problem>> {
    Ok(serde_json::from_value(host.status()?["problems"].take())?)
}

/// Returns the problems that `weft doctor -o json` lists.
///
/// # Errors
/// If the command prints no diagnosis.
pub fn in_doctor(host: &Host) -> Result<Vec<Problem>> {
    let printed = host.weft(&["doctor", "-o", "json"])?.stdout;
    Ok(serde_json::from_str::<weft_api::Diagnosis>(&printed)?.problems)
}

/// Returns the first problem with this code, if the host has one.
///
/// # Errors
/// As [`in_status`] and [`in_doctor`].
pub fn find(host: &Host, code: Code) -> Result<Option<Problem>> {
    let problems = if code.needs_doctor() {
        in_doctor(host)?
    } else {
        in_status(host)?
    };
    Ok(problems.into_iter().find(|problem| problem.code == code))
}

fn is_in_metrics(host: &Host, problem: &Problem) -> Result<bool> {
    let page = host.netns().run(|| {
        let mut stream = TcpStream::connect(("127.0.0.1", 6782))?;
        stream.set_read_timeout(Some(LIMIT))?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        Ok(page)
    })?;
    let (code, severity) = (problem.code, problem.severity.as_str());
    Ok(page.contains(&format!(
        "weft_problems{{code=\"{code}\",severity=\"{severity}\"}} "
    )))
}

/// Waits until a host reports a problem with this code, in JSON and in the metric `weft_problems`.
///
/// # Errors
/// If it does not, or if the problem has commands although its code is not marked so.
pub fn wait_problem(host: &Host, code: Code) -> Result<Problem> {
    let mut found = None;
    deadline::until_true(&format!("{} reports {code}", host.name()), LIMIT, || {
        found = find(host, code)?;
        found.as_ref().map_or(Ok(false), |problem| {
            Ok(code.needs_doctor() || is_in_metrics(host, problem)?)
        })
    })
    .with_context(|| format!("it reports {:#?}", in_status(host)))?;
    let problem = found.context("the wait has ended")?;
    ensure!(
        code.has_commands() || problem.remedy.commands.is_empty(),
        "mark its code: {problem:?}"
    );
    Ok(problem)
}

/// Waits until a host no longer reports any problem with this code.
///
/// # Errors
/// If it still does.
pub fn wait_ended(host: &Host, code: Code) -> Result<()> {
    deadline::until_true(&format!("{code} ends on {}", host.name()), LIMIT, || {
        Ok(find(host, code)?.is_none())
    })
    .with_context(|| format!("it reports {:#?}", find(host, code)))
    .map(drop)
}

/// Waits for a problem on `host`, runs the commands of its remedy, and waits until the problem has
/// ended.
///
/// # Errors
/// If the remedy has no command, a command fails, or the problem stays.
pub fn follow_remedy(host: &Host, code: Code) -> Result<Problem> {
    let problem = wait_problem(host, code)?;
    ensure!(
        !problem.remedy.commands.is_empty(),
        "no command: {problem:?}"
    );
    for command in &problem.remedy.commands {
        ensure!(
            command.host == host.name(),
            "a command for another host: {command:?}"
        );
        run(host, &command.argv)?;
    }
    wait_ended(host, code)?;
    Ok(problem)
}

/// Remedies that end a router that was launched by hand.
pub mod relaunching {
    use super::{Code, Host, LIMIT, Problem, Result, run, wait_ended, wait_problem};

    /// Like [`super::follow_remedy`], but launches the router again with `arguments` after the
    /// commands.
    ///
    /// # Errors
    /// If a command fails, the router does not end, or the problem stays.
    pub fn follow_remedy(host: &mut Host, arguments: &[&str], code: Code) -> Result<Problem> {
        let problem = wait_problem(host, code)?;
        for command in &problem.remedy.commands {
            run(host, &command.argv)?;
        }
        host.process()?.wait(LIMIT)?;
        host.launch(arguments)?;
        host.wait_answers()?;
        wait_ended(host, code)?;
        Ok(problem)
    }
}

/// Runs one command of a remedy on a host, as it stands.
///
/// # Errors
/// If the command fails.
pub fn run(host: &Host, argv: &[String]) -> Result<String> {
    let (program, arguments) = argv.split_first().context("an empty command")?;
    let mut command = std::process::Command::new(if program == "weft" {
        host::binary()?
    } else {
        program.into()
    });
    command.args(arguments).env("WEFT_CONFIG", "/dev/null");
    // A test may put stand-ins, such as a `systemctl`, beside the host's socket.
    let stand_ins = host.socket().with_file_name("bin");
    command.env(
        "PATH",
        format!("{}:{}", stand_ins.display(), std::env::var("PATH")?),
    );
    host.netns()
        .execute(&mut command, "", LIMIT)?
        .success(&argv.join(" "))
}
