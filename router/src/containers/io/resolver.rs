//! Manages `resolv.conf` and `nsswitch.conf` in `/etc/netns/NAME`, which `ip netns exec NAME`
//! mounts over those in `/etc`. They let processes in a named network namespace resolve other
//! containers.
//!
//! `ip netns delete` leaves the files behind, and the router may be unable to write to `/etc`. So
//! each `weft attach` and `weft detach` removes the files of namespaces that are gone.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::thread;

use blake2::{Blake2s256, Digest as _};
use nix::sched::{CloneFlags, setns};
use weft_api::DNS_ADDRESS;

use crate::reconcile::io::host::boot_id;

const RUN_NETNS: &str = "/run/netns";
const ETC_NETNS: &str = "/etc/netns";
const RESOLV_CONF: &str = "resolv.conf";
const NSSWITCH_CONF: &str = "nsswitch.conf";

/// The directory with the resolver's files for one namespace.
pub struct ResolverFiles(PathBuf);

/// One of these files.
struct ManagedFile(PathBuf);

/// Prepends the header, which has a checksum of `body`. A file without the matching header was
/// written or edited by the user, and is never modified.
fn with_header(body: &str) -> String {
    let checksum = hex::encode(&Blake2s256::digest(body)[..4]);
    format!("# Made by 'weft attach', removed by 'weft detach' unless edited ({checksum}).\n{body}")
}

/// Identifies the `/run/netns` directory that a file was written for. Stored in the file's
/// last line, so that processes that share `/etc` but not `/run` do not remove each other's files
/// as orphans.
struct Origin {
    boot: String,
    /// The device number of the file system that holds `/run/netns`.
    device: u64,
}

impl Origin {
    fn here() -> Self {
        Self {
            boot: boot_id().unwrap_or_default(),
            device: fs::metadata(RUN_NETNS).map_or(0, |found| found.dev()),
        }
    }

    fn line(&self) -> String {
        format!("# Origin: {} {}\n", self.boot, self.device)
    }

    fn parse(line: &str) -> Option<Self> {
        let (boot, device) = line
            .strip_prefix("# Origin: ")?
            .trim_end()
            .split_once(' ')?;
        Some(Self {
            boot: boot.to_owned(),
            device: device.parse().ok()?,
        })
    }
}

impl ResolverFiles {
    /// Returns the files of a namespace, whether or not they exist; `None` if the namespace is not
    /// in `/run/netns`.
    pub fn of(netns: &Path) -> Option<Self> {
        let name = netns
            .file_name()
            .filter(|_| netns.parent() == Some(Path::new(RUN_NETNS)))?;
        Some(Self(Path::new(ETC_NETNS).join(name)))
    }

    /// Whether the directory exists.
    pub fn exists(&self) -> bool {
        self.0.exists()
    }

    /// Creates or updates each file, unless the user has one.
    ///
    /// # Errors
    /// Fails if a file cannot be written. The message includes its path.
    pub fn write(&self) -> io::Result<()> {
        let [resolv_conf, nsswitch_conf] = self.files();
        resolv_conf.write(&weft_dns::container_resolv_conf())?;
        match fs::read(Path::new("/etc").join(NSSWITCH_CONF)) {
            Ok(own) => nsswitch_conf.write(&with_dns(&String::from_utf8_lossy(&own))),
            // There is nothing to mount over, and the C library asks DNS by default.
            Err(_) => Ok(()),
        }
    }

    /// Removes the files that Weft wrote, along with any parent directories that become empty.
    pub fn remove(&self) {
        self.files().iter().for_each(ManagedFile::remove);
    }

    fn files(&self) -> [ManagedFile; 2] {
        [RESOLV_CONF, NSSWITCH_CONF].map(|name| ManagedFile(self.0.join(name)))
    }

    /// Returns the origin of a file that Weft wrote.
    fn origin(&self) -> Option<Origin> {
        self.files().iter().find_map(ManagedFile::origin)
    }
}

/// Rewrites an `nsswitch.conf` so that DNS precedes every module that could end the lookup of a
/// container. `resolve` is left out: it asks the host's systemd-resolved, whatever `resolv.conf`
/// says.
fn with_dns(nsswitch: &str) -> String {
    let mut lines = Vec::new();
    let mut modules = vec!["files", "dns"];
    for line in nsswitch.lines().filter_map(|line| line.split('#').next()) {
        let Some((database, sources)) = line.split_once(':') else {
            continue;
        };
        if database.trim() != "hosts" {
            lines.push(line);
            continue;
        }
        // Every second part is an action, such as `[NOTFOUND=return]`.
        let parts = sources.split(['[', ']']).step_by(2);
        for module in parts.flat_map(str::split_whitespace) {
            match module {
                "files" | "dns" | "resolve" => {}
                _ => modules.push(module),
            }
        }
    }
    format!("{}\nhosts: {}\n", lines.join("\n"), modules.join(" "))
}

impl ManagedFile {
    fn write(&self, content: &str) -> io::Result<()> {
        match self.try_write(content) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(io::Error::new(
                error.kind(),
                format!("cannot write {}: {error}", self.0.display()),
            )),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Fails with `AlreadyExists` if the file is the user's.
    fn try_write(&self, content: &str) -> io::Result<()> {
        if let Some(directory) = self.0.parent() {
            fs::create_dir_all(directory)?;
        }
        let body = content.to_owned() + &Origin::here().line();
        let text = with_header(&body);
        let is_ours = self.origin().is_some();
        // Update the file in place, because running processes have it mounted.
        let mut file = OpenOptions::new()
            .write(true)
            .truncate(true)
            .create_new(!is_ours)
            .open(&self.0)?;
        // Every user of the namespace needs it, whatever the umask.
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(text.as_bytes()).inspect_err(|_| {
            // A partial file fails its checksum, and would be preserved as a user's edit.
            let _ = self.try_remove();
        })
    }

    /// Reads the file's origin line; `None` if Weft did not write the file.
    fn origin(&self) -> Option<Origin> {
        let text = fs::read_to_string(&self.0).ok()?;
        let (_, body) = text
            .split_once('\n')
            .filter(|(_, body)| with_header(body) == text)?;
        Origin::parse(body.lines().last()?)
    }

    fn remove(&self) {
        if self.origin().is_some() {
            // The removal fails at a directory with other files in it, which should stay.
            let _ = self.try_remove();
        }
    }

    fn try_remove(&self) -> io::Result<()> {
        fs::remove_file(&self.0)?;
        // These are `/etc/netns/NAME` and `/etc/netns`.
        for directory in self.0.ancestors().skip(1).take(2) {
            fs::remove_dir(directory)?;
        }
        Ok(())
    }
}

/// Removes the files that `weft reset` has made useless. Those of namespaces that another router
/// on this machine serves stay.
pub fn remove_unused() {
    remove_orphans();
    for entry in fs::read_dir(ETC_NETNS).into_iter().flatten().flatten() {
        let resolver = ResolverFiles(entry.path());
        if resolver.origin().is_some()
            && has_dns_route(&Path::new(RUN_NETNS).join(entry.file_name())) == Some(false)
        {
            resolver.remove();
        }
    }
}

/// Whether a namespace has the route to the DNS server that comes with an attachment; `None` if it
/// cannot be entered.
fn has_dns_route(netns: &Path) -> Option<bool> {
    let netns = File::open(netns).ok()?;
    let read = move || {
        setns(netns, CloneFlags::CLONE_NEWNET).ok()?;
        fs::read_to_string("/proc/thread-self/net/route").ok()
    };
    // `setns` moves the calling thread, so a temporary one does the reading.
    let routes = thread::Builder::new().spawn(read).ok()?.join().ok()??;

    // The second column has the destination in hexadecimal, as an integer in host byte order.
    let server = format!("{:08X}", u32::from_ne_bytes(DNS_ADDRESS.octets()));
    let mut destinations = routes
        .lines()
        .filter_map(|route| route.split_whitespace().nth(1));
    Some(destinations.any(|destination| destination == server))
}

/// Removes the files of namespaces that were deleted without a `weft detach`, or lost in a reboot.
pub fn remove_orphans() {
    remove_orphans_in(Path::new(ETC_NETNS), Path::new(RUN_NETNS), &Origin::here());
}

fn remove_orphans_in(settings: &Path, namespaces: &Path, here: &Origin) {
    for entry in fs::read_dir(settings).into_iter().flatten().flatten() {
        let resolver = ResolverFiles(entry.path());
        let is_gone = matches!(namespaces.join(entry.file_name()).try_exists(), Ok(false));
        // A file of this boot from another `/run` may belong to a namespace that is not visible
        // here.
        if is_gone
            && let Some(origin) = resolver.origin()
            && (origin.boot != here.boot || origin.device == here.device)
        {
            resolver.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_namespaces_that_are_surely_gone_are_orphans() {
        let (settings, namespaces) = (
            weft_testbed::Directory::new(),
            weft_testbed::Directory::new(),
        );
        fs::write(namespaces.path().join("alive"), "").unwrap();
        for (name, origin, stays) in [
            ("alive", "now 1", true),
            ("deleted", "now 1", false),
            ("rebooted", "before 2", false),
            ("unseen", "now 2", true),
            ("edited", "now 1\noptions ndots:2", true),
        ] {
            let directory = settings.path().join(name);
            fs::create_dir(&directory).unwrap();
            fs::write(
                directory.join(RESOLV_CONF),
                with_header(&format!("# Origin: {origin}\n")),
            )
            .unwrap();
            remove_orphans_in(
                settings.path(),
                namespaces.path(),
                &Origin {
                    boot: "now".into(),
                    device: 1,
                },
            );
            assert_eq!(directory.exists(), stays, "{name}");
        }
    }

    #[test]
    fn only_our_own_text_is_removed() {
        let directory = weft_testbed::Directory::new();
        fs::write(directory.path().join("other"), "").unwrap();
        let resolver = ResolverFiles(directory.path().join("c1"));
        let file = resolver.0.join(RESOLV_CONF);
        resolver.write().unwrap();
        assert!(
            fs::read_to_string(&file)
                .unwrap()
                .contains("nameserver 169.254.32.53\nsearch weft.internal")
        );
        resolver.remove();
        assert!(!directory.path().join("c1").exists());
        fs::create_dir(directory.path().join("c1")).unwrap();
        fs::write(&file, "nameserver 192.0.2.1\n").unwrap();
        resolver.write().unwrap();
        resolver.remove();
        assert_eq!(fs::read_to_string(&file).unwrap(), "nameserver 192.0.2.1\n");
    }

    #[test]
    fn no_module_ends_a_lookup_before_dns() {
        for (line, wanted) in [
            ("", "files dns"),
            ("hosts: files resolve [!UNAVAIL=return] dns", "files dns"),
            (" hosts :resolve myhostname # nis", "files dns myhostname"),
            (
                "hosts: mdns4[ NOTFOUND=return ]ldap",
                "files dns mdns4 ldap",
            ),
        ] {
            assert_eq!(
                with_dns(&format!("# hosts: nis\n{line}\npasswd: files sss")),
                format!("passwd: files sss\nhosts: {wanted}\n")
            );
        }
    }

    #[test]
    fn only_a_namespace_with_a_name_has_a_file() {
        assert_eq!(
            ResolverFiles::of(Path::new("/run/netns/c1")).unwrap().0,
            Path::new("/etc/netns/c1")
        );
        assert!(ResolverFiles::of(Path::new("/proc/7/ns/net")).is_none());
    }
}
