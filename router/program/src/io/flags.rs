//! Reads flags and environment variables as people and templates write them: space around a value
//! or an item is dropped, and an empty variable is unset.

use std::env;
use std::ffi::OsString;

use clap::{Arg, Command, Parser, builder::Resettable};

use crate::value;

/// Parses the command line and the variables of this process. Exits if they are invalid.
pub fn parse<T: Parser>() -> T {
    let matches = with_variables(T::command()).get_matches_from(arguments());
    T::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// Returns the words of the command line, without the space around them. A final comma is dropped
/// too, because the shell splits the list `a, b` after it.
pub fn arguments() -> impl Iterator<Item = OsString> {
    env::args_os().map(|word| match word.to_str() {
        Some(text) => text.trim().trim_end_matches(',').into(),
        None => word,
    })
}

/// Returns the values that `text` gives to an argument: the items of a list, or else one.
pub fn values(arg: &Arg, text: &str) -> Vec<String> {
    match arg.get_value_delimiter() {
        Some(_) => value::items(text).map(str::to_owned).collect(),
        None => vec![text.trim().to_owned()],
    }
}

/// Whether the variable of an argument gives it a value.
pub fn has_variable(arg: &Arg) -> bool {
    variable(arg).is_some_and(|text| !values(arg, &text).concat().is_empty())
}

/// Makes a command and its subcommands read their variables by [`values`].
///
/// Clap takes a variable as it is. So the values of one that has more than these become the
/// argument's default, which ranks below the flag too. Other defaults must be set before this call.
pub fn with_variables(command: Command) -> Command {
    let tidy = |arg: Arg| match variable(&arg).map(|text| (values(&arg, &text), text)) {
        Some(_) if !has_variable(&arg) => arg.env(Resettable::Reset),
        Some((values, text)) if values.join(",") != text => {
            arg.env(Resettable::Reset).default_values(values)
        }
        Some(_) | None => arg,
    };
    command.mut_args(tidy).mut_subcommands(with_variables)
}

fn variable(arg: &Arg) -> Option<String> {
    env::var(arg.get_env()?).ok()
}
