//! Explains a router that does not answer, for `weft status` and `weft doctor`.

use std::path::Path;
use std::time::Duration;

use weft_api::{ApiError, Code, Command, ErrorCode, Problem, Remedy};
use weft_router::config::{Config, ConfigError};
use weft_router::daemon;

use super::config_file::{self, ConfigFile, Reader};
use super::{Context, error::CliError, launch, ports, setup};

/// How long a router may take to send its status before it counts as hung.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// Adds the cause and the remedy to the error of a call that got no answer.
pub(super) fn explain(context: &Context<'_>, error: ApiError) -> CliError {
    let message = if error.code == ErrorCode::NotNow {
        let problem = hung(context, &error);
        format!("{}: {}", problem.message, problem.remedy)
    } else if error.code != ErrorCode::NoRouter {
        return error.into();
    } else if let Some(cause) = obstacles(context).first() {
        format!("{error}: {}; {}", cause.message, cause.remedy)
    } else {
        let problem = stopped(context, &error, &[]);
        format!("{}: {}", problem.message, problem.remedy)
    };
    CliError::Api(ApiError { message, ..error })
}

/// Returns what hinders a launch now.
pub(super) fn obstacles(context: &Context<'_>) -> Vec<Problem> {
    let given = context.config.as_deref();
    let path = given.unwrap_or(Path::new(config_file::DEFAULT_PATH));
    let config = launch::configured(given);
    let mut problems = match &config {
        // The user asks about another socket than the default config file names, so that file says
        // nothing about this router.
        Ok(config) if given.is_none() && config.socket != context.socket => return Vec::new(),
        Ok(config) => ports::in_use(config),
        Err(_) => Vec::new(),
    };
    // Without a file, the settings were flags, which are unknown here.
    if path.is_file()
        && let Some(refusal) = refusal(given, config)
    {
        let message = format!("the router refuses to start: {refusal}");
        let remedy = "correct that, and confirm it with `weft launch --check`";
        let problem = Problem::error(Code::LaunchHindered, path.display(), message, remedy);
        problems.insert(0, problem);
    }
    problems
}

/// Returns what `weft launch --check` refuses, given the result of reading the config `file`. It
/// leaves out the trials of the kernel, which load modules.
fn refusal(file: Option<&Path>, config: Result<Config, CliError>) -> Option<CliError> {
    if !launch::has_cap_net_admin() {
        // This user cannot read the secret or the state, although the router can.
        return ConfigFile::read(file, Reader::Router).err();
    }
    let Ok(config) = config else {
        return config.err();
    };
    if let Err(error) = daemon::check(&config)
        && let Ok(refusal) = error.downcast::<ConfigError>()
    {
        return Some(refusal.into());
    }
    setup::check_service_can_read(file)
        .err()
        .map(CliError::from)
}

/// Returns the problem that no router runs. Unless there are `obstacles`, it says how the last one
/// failed.
pub(super) fn stopped(context: &Context<'_>, error: &ApiError, obstacles: &[Problem]) -> Problem {
    let mut problem = Problem::error(
        Code::NoRouter,
        context.socket.display(),
        &error.message,
        setup::start_advice(),
    );
    if !obstacles.is_empty() {
        problem.remedy.text = format!("correct the other errors, and then {}", problem.remedy.text);
    } else if let Some(failure) = setup::last_failure(context) {
        problem.message = format!("{error}, and the last one has failed ({failure})");
        problem.remedy.text = format!("once that is corrected, {}", problem.remedy.text);
    }
    problem
}

/// Returns the problem that the router has its socket open, but has not answered in time.
pub(super) fn hung(context: &Context<'_>, error: &ApiError) -> Problem {
    let problem = |message: String, remedy| {
        Problem::error(Code::NoRouter, context.socket.display(), message, remedy)
    };
    let Ok(Some(pid)) = setup::listener("the router", &context.socket) else {
        return problem(
            error.message.clone(),
            Remedy::new("if that lasts, restart it; containers stay attached"),
        );
    };

    let kill = |signal: &str| Command::local(["kill", signal, &pid.to_string()]);
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let state = status
        .lines()
        .find_map(|line| line.strip_prefix("State:")?.trim().chars().next());
    let (cause, remedy) = match state {
        Some('T') => (
            "was stopped by a signal",
            Remedy::new("let it continue").with(kill("-CONT")),
        ),
        Some('D') => (
            "is blocked in the kernel",
            Remedy::new("check the disk of its state, and see `dmesg`"),
        ),
        Some(_) | None => {
            let mut remedy = setup::start_advice();
            remedy.text = format!(
                "if that lasts, kill it, which leaves containers attached; then {}",
                remedy.text
            );
            remedy.commands.insert(0, kill("-KILL"));
            ("hangs or is overloaded", remedy)
        }
    };
    problem(
        format!("{error}, because its process (pid {pid}) {cause}"),
        remedy,
    )
}
