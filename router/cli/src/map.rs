//! `weft map`: a live topology map in the browser.
//!
//! The router itself serves no web UI. This command serves the page on loopback until it is
//! stopped, and queries the router's API socket like any other command. The URL contains a random
//! token, new for each run, so that other local users and other pages in the browser cannot guess
//! it.

mod browser;
mod server;

use anyhow::Context as _;

use super::{Context, error::CliError, status};
use crate::exit_code::ExitCode;
use server::Server;
use weft_router::io::signals::Signals;

/// Serves the page until SIGINT or SIGTERM.
pub(super) fn run(context: &mut Context<'_>, open: bool) -> Result<ExitCode, CliError> {
    // This also fails early if no router is running.
    let host = status::get(context)?.peer.nickname;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the map's HTTP server")?;
    let served = runtime.block_on(async {
        let mut signals = Signals::new().context("cannot install signal handlers")?;
        let server = Server::bind(context.client.clone()).await?;
        let address = server.address();
        let output = &mut context.output;
        if context.json {
            output.json(&serde_json::json!({ "address": address }))?;
        } else {
            output.progress("Serving the map at this URL; press Ctrl-C to stop:");
            output.text(&format!("{address}\n"))?;
            let port = server.port();
            output.progress("To view it from another machine, first run this on that machine:");
            output.progress(&format!("ssh -N -L {port}:127.0.0.1:{port} {host}"));
        }

        // The browser reads this file at an unknown time, so it stays while the server runs.
        let _redirect = if open { browser::open(&address) } else { None };
        tokio::select! {
            () = server.serve() => {}
            _ = signals.next() => {}
        }
        Ok(ExitCode::Done)
    });
    // A request to an unresponsive router must not delay the exit.
    runtime.shutdown_background();
    served
}
