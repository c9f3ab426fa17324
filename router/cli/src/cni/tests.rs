//! Installation into temporary directories.

use std::os::unix::fs::MetadataExt;

use super::*;
use weft_testbed::Directory;

struct Bench {
    dir: Directory,
    install: CniInstall,
}

impl Bench {
    fn new() -> Self {
        let dir = Directory::new();
        let from = dir.path().join("shipped");
        fs::write(&from, LOOPBACK_SIGNATURE).unwrap();
        let dirs = CniDirs {
            bin_dir: dir.path().join("opt/bin"),
            conf_dir: dir.path().join("etc/net.d"),
        };
        Self {
            install: CniInstall {
                from: Some(from),
                dirs,
                stay: false,
                when: None,
                bridge: "weft".parse().unwrap(),
                logging: log::LogFlags {
                    log: "info".parse().unwrap(),
                    log_format: log::Format::Text,
                },
            },
            dir,
        }
    }

    fn install(&self) -> Vec<String> {
        install(&self.install, &self.socket()).unwrap()
    }

    fn uninstall(&self) -> Vec<String> {
        uninstall(&self.install.dirs, &self.socket()).unwrap()
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("run/weft.sock")
    }

    fn bin(&self, name: &str) -> PathBuf {
        self.install.dirs.bin_dir.join(name)
    }

    fn conf(&self) -> PathBuf {
        self.install.dirs.conf_dir.join(FILE)
    }

    fn files(&self) -> usize {
        let count = |dir: &Path| fs::read_dir(dir).unwrap().count();
        count(&self.install.dirs.bin_dir) + count(&self.install.dirs.conf_dir)
    }
}

#[test]
fn install_is_idempotent_and_uninstall_reverts_it() {
    let bench = Bench::new();
    bench.install();
    assert_eq!(
        fs::read_to_string(bench.bin("weft-net")).unwrap(),
        LOOPBACK_SIGNATURE
    );
    assert_eq!(
        fs::metadata(bench.bin("weft-net")).unwrap().ino(),
        fs::metadata(bench.bin("weft-ipam")).unwrap().ino(),
        "one file with two names"
    );
    assert_eq!(
        fs::metadata(bench.bin("weft-net")).unwrap().mode() & 0o777,
        0o755
    );
    assert_eq!(fs::metadata(bench.conf()).unwrap().mode() & 0o777, 0o644);
    let newer = format!("newer: {LOOPBACK_SIGNATURE}");
    fs::write(bench.dir.path().join("shipped"), &newer).unwrap();
    let lines = bench.install();
    assert!(lines[3].ends_with("is up to date"), "{lines:?}");
    for name in [IPAM, LOOPBACK] {
        assert_eq!(fs::read_to_string(bench.bin(name)).unwrap(), newer);
    }
    assert_eq!(bench.files(), 4, "nothing is left beside");
    let note = pending_directory(&bench.socket()).join("installed");
    assert_eq!(
        fs::read_to_string(&note).unwrap(),
        r#"{"verb":"installed"}"#
    );
    assert_eq!(bench.uninstall().len(), 4);
    assert!(bench.files() == 0 && !note.exists());
    assert!(bench.uninstall().is_empty(), "again is fine");
}

#[test]
fn another_loopback_is_neither_replaced_nor_removed() {
    let bench = Bench::new();
    let loopback = bench.bin(LOOPBACK);
    bench.install();
    fs::write(&loopback, "theirs").unwrap();
    assert_ne!(fs::read_to_string(bench.bin(PLUGIN)).unwrap(), "theirs");
    bench.install();
    bench.uninstall();
    assert_eq!(fs::read_to_string(&loopback).unwrap(), "theirs");

    // As on k3s: the target of the link is not mounted into the installer's container.
    fs::remove_file(&loopback).unwrap();
    std::os::unix::fs::symlink("missing", &loopback).unwrap();
    bench.install();
    bench.uninstall();
    assert!(loopback.is_symlink());
    assert_eq!(bench.files(), 1);
}

#[test]
fn our_loopback_stays_for_the_next_network() {
    let bench = Bench::new();
    bench.install();
    fs::write(bench.conf().with_file_name("05-next.conflist"), "{}").unwrap();
    assert!(bench.uninstall()[1].ends_with("another network may need it"));
    assert!(bench.bin(LOOPBACK).exists());
    assert_eq!(bench.files(), 2);
}

#[test]
fn other_plugins_are_in_the_chain_only_where_they_exist() {
    let bench = Bench::new();
    bench.install();
    assert!(
        !fs::read_to_string(bench.conf())
            .unwrap()
            .contains("bandwidth")
    );
    fs::write(bench.bin("bandwidth"), "").unwrap();
    let lines = bench.install();
    assert!(lines[3].starts_with("updated"), "{lines:?}");
    assert!(
        fs::read_to_string(bench.conf())
            .unwrap()
            .contains("bandwidth")
    );
}

#[test]
fn the_plugin_is_also_where_the_runtimes_of_debian_look_for_it() {
    let mut bench = Bench::new();
    let root = bench.dir.path().to_owned();
    bench.install.dirs.bin_dir = root.join("opt/cni/bin");
    bench.install();
    assert!(!root.join("usr").exists(), "this is another distribution");
    let debian = root.join("usr/lib/cni");
    fs::create_dir_all(&debian).unwrap();
    fs::write(debian.join("bandwidth"), "").unwrap();
    assert!(bench.install().concat().contains("opt/cni/bin lacks it"));
    let list = fs::read_to_string(bench.conf()).unwrap();
    assert!(!list.contains("bandwidth"), "{list}");
    fs::write(bench.bin("bandwidth"), "").unwrap();
    bench.install();
    assert!(
        fs::read_to_string(bench.conf())
            .unwrap()
            .contains("bandwidth")
    );
    for name in ["weft-net", "weft-ipam", "loopback"] {
        assert_eq!(
            fs::read_to_string(debian.join(name)).unwrap(),
            LOOPBACK_SIGNATURE
        );
    }
    bench.uninstall();
    assert_eq!(
        fs::read_dir(&debian).unwrap().count(),
        1,
        "only what was there before"
    );
}

#[test]
fn a_configuration_that_was_changed_is_neither_replaced_nor_removed() {
    let bench = Bench::new();
    bench.install();
    fs::write(bench.conf(), "{}").unwrap();
    assert!(bench.install()[3].contains("did not"));
    assert!(bench.uninstall()[0].contains("did not"));
    assert_eq!(fs::read_to_string(bench.conf()).unwrap(), "{}");
    fs::remove_file(bench.conf()).unwrap();
    let target = bench.dir.path().join("elsewhere");
    fs::write(&target, "precious").unwrap();
    std::os::unix::fs::symlink(&target, bench.conf()).unwrap();
    assert!(bench.install()[3].contains("symbolic link"));
    assert_eq!(fs::read_to_string(&target).unwrap(), "precious");
}

#[test]
fn a_running_binary_is_replaced() {
    let bench = Bench::new();
    bench.install();
    fs::copy("/proc/self/exe", bench.bin("weft-net")).unwrap();
    // A file that is being executed cannot be opened for writing; a rename does not open it.
    let _running = File::open(bench.bin("weft-net")).unwrap();
    bench.install();
    assert_eq!(
        fs::read_to_string(bench.bin("weft-net")).unwrap(),
        LOOPBACK_SIGNATURE
    );
}

#[test]
fn without_the_plugin_nothing_is_written() {
    let mut bench = Bench::new();
    bench.install.from = Some(bench.dir.path().join("missing"));
    assert!(install(&bench.install, Path::new("/run/weft/weft.sock")).is_err());
    assert!(!bench.conf().exists());
    assert_eq!(bench.files(), 0);
}
