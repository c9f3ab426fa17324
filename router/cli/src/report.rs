//! `weft report`: a JSON dump for bug reports. The dump is hundreds of lines long, so it is printed
//! to a terminal only with `-o json`.

use weft_api::{Request, Response};

use super::{Context, error::CliError, table};
use crate::exit_code::ExitCode;

const ON_A_TERMINAL: &str = "The report is a long JSON document. It contains no secrets.
  weft report > report.json    save it for a bug report
  weft report -o json          print it here
";

pub(super) fn run(context: &mut Context<'_>) -> Result<ExitCode, CliError> {
    let Response::Report(report) = context.call(&Request::Report)? else {
        return Err(CliError::Unexpected);
    };
    if context.json || table::terminal_width().is_none() {
        context.output.json(&report)?;
    } else {
        context.output.text(ON_A_TERMINAL)?;
    }
    Ok(ExitCode::Done)
}
