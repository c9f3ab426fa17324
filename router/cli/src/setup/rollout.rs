//! Puts new files into effect with the least interruption, and goes back to the old ones if that
//! fails.
//!
//! | what differs | the router | the Docker plugin |
//! |---|---|---|
//! | binaries or units | restarts | restarts |
//! | the config file, or all secrets | restarts | |
//! | the secrets, by a step of a rotation | reloads | |

use anyhow::Result;

use super::Host;
use super::files::Installed;
use super::plan::Plan;
use super::secrets::Offer;
use super::service::Service;

/// What was done to the router.
#[derive(Clone, Copy)]
enum Action {
    Start,
    Restart,
    Reload,
}

/// The change that one command makes to the files and processes of a host.
pub(super) struct Rollout<'a> {
    service: &'a Service,
    /// The service as it ran when the command began; `None` if the router was stopped.
    previous: Option<Service>,
    /// What was attempted, with or without success.
    action: Option<Action>,
    restarts_plugin: bool,
}

impl<'a> Rollout<'a> {
    pub(super) fn new(service: &'a Service) -> Self {
        Self {
            service,
            previous: service.running(),
            action: None,
            restarts_plugin: false,
        }
    }

    /// Writes the files, and makes the processes use them. When this succeeds, the router answers.
    pub(super) fn apply(
        &mut self,
        host: &Host,
        plan: &Plan,
        installed: &mut Installed,
    ) -> Result<()> {
        let service = self.service;
        let has_new_build = service.install(installed)?;
        let has_new_secret = plan.write_secret(installed)?;
        let has_new_config = plan.write_config(host, installed)?;
        if plan.is_first {
            service.check_ports_are_free()?;
        }

        // Sessions outlast a reload, so only a restart shows whether the peers accept a secret that
        // has no key in common with the former one.
        let must_restart = has_new_build
            || has_new_config
            || plan.offer == Offer::Unrelated
            || service.is_outdated();
        if self.previous.is_none() {
            self.action = Some(Action::Start);
            service.start_router(installed)?;
        } else if must_restart {
            service.check()?;
            self.action = Some(Action::Restart);
            service.restart_router(installed)?;
        } else if has_new_secret {
            service.check()?;
            self.action = Some(Action::Reload);
            service.reload_router()?;
        } else {
            // The router runs already, so this only enables its unit at boot, in case it is not.
            service.start_router(installed)?;
        }

        self.restarts_plugin =
            service.is_plugin_running() && (has_new_build || service.is_plugin_outdated());
        if self.restarts_plugin {
            service.restart_plugin(installed)?;
        }
        Ok(())
    }

    /// Undoes a failed change on a host that was already set up. Returns how the host is now, for
    /// the error message.
    pub(super) fn roll_back(&self, installed: &mut Installed) -> Result<&'static str> {
        let has_changed = installed.changed().next().is_some();
        if !has_changed && !matches!(self.action, Some(Action::Restart)) {
            return Ok("no file was changed");
        }
        self.service.restore(installed)?;
        let service = self.previous.as_ref().unwrap_or(self.service);
        match self.action {
            None => return Ok("this host is unchanged"),
            Some(Action::Reload) => service.reload_router()?,
            Some(Action::Start | Action::Restart) => service.restart_router(installed)?,
        }
        if self.restarts_plugin {
            service.restart_plugin(installed)?;
        }
        Ok("the router runs with its previous build and settings again")
    }

    /// Returns a line for each change. Call it before the files are committed.
    pub(super) fn describe(&self, host: &Host, plan: &Plan, installed: &Installed) -> Vec<String> {
        let mut lines = Vec::new();
        for path in installed.changed().filter(|path| *path != host.path) {
            let verb = if path.exists() { "updated" } else { "removed" };
            lines.push(format!("{verb} {}", path.display()));
        }
        let config = host.path.display();
        for (key, words) in plan.changes.iter() {
            lines.push(format!("set '{key}' to {} in {config}", words.join(",")));
        }

        if let Some(action) = self.action {
            let verb = match action {
                Action::Start => "started",
                Action::Restart => "restarted",
                Action::Reload => "reloaded",
            };
            lines.push(format!("{verb} the router"));
        }
        if self.restarts_plugin {
            lines.push("restarted the Docker plugin".to_owned());
        }
        lines
    }
}
