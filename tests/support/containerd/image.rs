//! Images without a registry: a directory is archived, and containerd imports the archive.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use super::Containerd;
use crate::{command, deadline};

/// The harness' own image: busybox, with a `/pause` that holds a pod's namespaces.
pub const BOX: &str = "docker.io/local/box:1";

/// The script that builds an image from a directory. Users get the same one.
const ARCHIVE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../examples/daemonset/archive.sh"
);

/// Builds an image from a directory and imports it.
fn import_dir(host: &Containerd, root: &Path, name: &str, entrypoint: &str) -> Result<()> {
    let tar = host.home().join("image.tar");
    let mut archive = Command::new("sh");
    archive
        .arg(ARCHIVE)
        .arg(root)
        .arg(name)
        .arg(&tar)
        .arg(entrypoint);
    command::run(&mut archive, "", Duration::from_secs(60))?.success("archive.sh")?;
    let imported = import(host, &tar, name);
    std::fs::remove_file(&tar)?;
    imported
}

/// Imports an image archive and waits until CRI lists the image.
///
/// # Errors
/// When containerd does not take it.
pub fn import(host: &Containerd, tar: &Path, name: &str) -> Result<()> {
    let tar = tar.to_str().context("a path that is not text")?;
    host.ctr(&["images", "import", "--snapshotter", "native", tar])?;
    let known = || host.cri().has_image(name);
    deadline::until_true(&format!("image {name}"), Duration::from_secs(10), known).map(drop)
}

/// Makes and imports [`BOX`].
pub(super) fn import_box(host: &Containerd) -> Result<()> {
    let root = host.home().join("box");
    box_dir(&root)?;
    import_dir(host, &root, BOX, "/pause")
}

/// Fills a directory with the root file system of [`BOX`].
pub(crate) fn box_dir(root: &Path) -> Result<()> {
    let bin = root.join("bin");
    std::fs::create_dir_all(&bin)?;
    for dir in ["dev", "proc", "sys", "tmp", "etc"] {
        std::fs::create_dir_all(root.join(dir))?;
    }
    let busybox = ["/bin/busybox", "/usr/bin/busybox"]
        .into_iter()
        .find(|path| Path::new(path).exists());
    std::fs::copy(
        busybox.context("no busybox: tests/scripts/setup.sh installs busybox-static")?,
        bin.join("busybox"),
    )?;
    let applets = [
        "sh", "sleep", "ping", "nc", "httpd", "cat", "mkdir", "nslookup", "hostname", "wget",
    ];
    for applet in applets {
        std::os::unix::fs::symlink("busybox", bin.join(applet))?;
    }
    let pause = root.join("pause");
    std::fs::write(&pause, "#!/bin/sh\nexec sleep 2147483647\n")?;
    std::fs::set_permissions(&pause, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    Ok(())
}
