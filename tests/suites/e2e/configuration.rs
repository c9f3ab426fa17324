//! `weft export` and `weft apply`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use weft_tests::{Fabric, Host, deadline, ensure_in_time, host, scenario, seeds};

const GUIDE: &str = include_str!("../../../docs/configuration.md");
const SOON: Duration = Duration::from_secs(30);

/// The values that `weft entries` shows, by their names.
type Entries = BTreeMap<String, String>;

fn entries(host: &Host) -> Result<Entries> {
    let listed: Value = host.expect(&["entries", "-o", "json"])?.parse()?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let all = listed["entries"].as_array().context("no entries")?.iter();
    Ok(Entries::from_iter(all.map(|entry| {
        (text(&entry["name"]), text(&entry["value"]))
    })))
}

fn apply(host: &Host, path: &Path, flags: &[&str]) -> Result<Value> {
    let path = path.to_string_lossy();
    let words = [&["apply", "-o", "json", &path], flags].concat();
    Ok(host.expect(&words)?.parse()?)
}

fn write(fabric: &Fabric, name: &str, text: impl ToString) -> Result<PathBuf> {
    let path = fabric.home().join(name);
    fs::create_dir_all(path.with_file_name(""))?;
    fs::write(&path, text.to_string())?;
    Ok(path)
}

fn cluster(section: &str, lines: Value) -> Value {
    json!({"apiVersion": "weft.dev/v1", "kind": "Cluster", section: lines})
}

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

#[test]
fn the_example_and_the_golden_file_apply_as_the_guide_says() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::cluster(&mut hosts, &[])?;
        let [admin, member] = &hosts[..] else {
            unreachable!()
        };
        let example = repository("examples/cluster");
        let refused = member.weft(&["apply", &example.to_string_lossy()])?;
        ensure!(
            refused.code == 1 && entries(admin)?.is_empty(),
            "{refused:?}"
        );
        for changed in [true, false] {
            ensure!(apply(admin, &example, &["--prune"])?["changed"] == changed);
        }
        let applied = entries(admin)?;
        deadline::until_true("the member has all", SOON, || {
            Ok(entries(member)? == applied)
        })?;

        let text = fs::read_to_string(example.join("weft.yaml"))?;
        ensure!(GUIDE.contains(&text[text.find("apiVersion").context("no document")?..]));
        write(
            fabric,
            "git/weft.yaml",
            text.replace("25: smtp", "25: mail"),
        )?;
        let policy = fs::read_to_string(example.join("shop/closed.yaml"))?;
        let policy = write(fabric, "git/shop/closed.yaml", policy)?;
        let git = fabric.home().join("git");
        let printed = member.expect(&["apply", "--prune", "--dry-run", &git.to_string_lossy()])?;
        let block = format!(
            "# weft apply --prune --dry-run cluster/\n{}\n```",
            printed.trim()
        );
        ensure!(GUIDE.contains(&block), "the guide lacks {block}");

        fs::create_dir(fabric.home().join("empty"))?;
        for partial in [fabric.home().join("empty"), policy] {
            ensure!(apply(admin, &partial, &["--prune"]).is_err() && entries(admin)? == applied);
        }
        let golden = repository("tests/golden/0.4/configuration/weft.yaml");
        apply(admin, &golden, &["--prune"])?;
        ensure!(entries(admin)?.len() == 10, "{:#?}", entries(admin)?);

        for line in [
            "publish --remove host1:25",
            "egress --remove smtp.edge",
            "name --remove nas",
            "route --remove 192.168.1.0/24 host2",
            "policy remove shop/closed",
        ] {
            for changed in [true, false] {
                let words = Vec::from_iter(line.split(' ').chain(["-o", "json"]));
                let result: Value = admin.expect(&words)?.parse()?;
                ensure!(result["changed"] == changed, "{line}: {result}");
            }
        }

        let many = Vec::from_iter((1..=20_000).map(|number| format!("fd00::{number:x}")));
        let words = ["name", "nas"]
            .into_iter()
            .chain(many.iter().map(String::as_str));
        let refused = admin.weft(&Vec::from_iter(words))?;
        ensure!(refused.stderr.contains("1 to 8 addresses"), "{refused:?}");
        Ok(())
    })
}

#[test]
fn a_thousand_entries_apply_in_time_and_stay_with_their_peer() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(&mut hosts, &[])?;
        let lines =
            |count: u16, line: fn(u16) -> (String, String)| Value::from_iter((0..count).map(line));
        let mut document = cluster(
            "publish",
            lines(300, |at| {
                (format!("host2:{}", 9000 + at), format!("app{at}:80"))
            }),
        );
        document["egress"] = lines(100, |at| (format!("app{at}"), "host2".to_owned()));
        document["names"] = lines(300, |at| (format!("machine{at}"), format!("fd00::{at}")));
        document["routes"] = lines(100, |at| (format!("192.168.{at}.0/24"), "host3".to_owned()));
        let policies = (0..200).map(|at| policy(&format!("project{at}"), 80).to_string());
        write(fabric, "git/policies.json", String::from_iter(policies))?;
        write(fabric, "git/weft.json", &document)?;
        let git = fabric.home().join("git");

        let start = deadline::now();
        apply(&hosts[0], &git, &["--prune"])?;
        let time = start.elapsed();
        ensure_in_time!(
            time <= Duration::from_secs(2),
            "1,000 entries took {time:?}"
        );
        ensure!(entries(&hosts[0])?.len() == 1000);

        // The server is down, and another host takes its nickname.
        let twin = hosts[2].peer_name()?;
        for host in document["routes"]
            .as_object_mut()
            .into_iter()
            .flat_map(|all| all.values_mut())
        {
            *host = json!(twin);
        }
        hosts[1].kill()?;
        hosts[2].terminate()?;
        let target = hosts[0].address().to_string();
        hosts[2].set_under(&["bash", "-c", r#"exec "$0" "${@/#host3/host2}""#]);
        hosts[2].launch(&[&target])?;
        hosts[0].wait_status("only the twin is reachable", SOON, |status| {
            status["peers"]
                .as_array()
                .into_iter()
                .flatten()
                .all(|peer| {
                    peer["nickname"] == "host2" && peer["reachable"] == (peer["name"] == twin)
                })
        })?;
        write(fabric, "git/weft.json", &document)?;
        ensure!(apply(&hosts[0], &git, &["--prune"])?["changed"] == false);

        let new_port = write(
            fabric,
            "new.json",
            cluster("publish", json!({"host2:80": "web:80"})),
        )?;
        let error = apply(&hosts[0], &new_port, &[])
            .err()
            .context("the twin got a port")?;
        ensure!(error.to_string().contains("unreachable"), "{error}");
        let line = |host: &str| cluster("publish", json!({format!("{host}:9000"): "web:80"}));
        let plan = apply(&hosts[0], &write(fabric, "new.json", line("host2"))?, &[])?;
        ensure!(plan["changes"][0]["after"] == "web:80", "{plan}");
        let plan = apply(&hosts[0], &write(fabric, "new.json", line(&twin))?, &[])?;
        ensure!(
            plan["changes"][0]["after"] == format!("web:80 (peer {twin})"),
            "{plan}"
        );
        Ok(())
    })
}

fn policy(namespace: &str, port: u16) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "web", "namespace": namespace},
        "spec": {"podSelector": {}, "ingress": [{"ports": [{"port": port}]}]}})
}

/// One thing that an operator configures, in all the forms that the test needs.
struct Setting {
    /// Its document.
    document: Value,
    /// The command that does the same, if it needs no file.
    command: Option<String>,
    /// Its entry, as `weft entries` shows it.
    entry: (String, String),
    /// The name of the entry that it replaces, if that has another name.
    rival: Option<String>,
    /// Its place and protocol, and its ports.
    ports: Option<(String, u16, u16)>,
}

impl Setting {
    fn of_line(section: &str, verb: &str, [key, value]: [&str; 2], entry: [String; 2]) -> Self {
        Self {
            document: cluster(section, json!({key: value})),
            command: Some(format!("{verb} {key} {value}")),
            entry: entry.into(),
            rival: None,
            ports: None,
        }
    }

    /// Draws from few keys, so that settings often meet. `hosts` are nicknames and peer names.
    fn draw(rng: &mut StdRng, hosts: &[(String, String)]) -> Self {
        const VIP: &str = "10.99.0.50";
        let (host, peer) = hosts.choose(rng).expect("there are hosts");
        let place = if rng.random_bool(0.3) { VIP } else { host };
        let name = *["web", "no", "db.shop"]
            .choose(rng)
            .expect("there are names");
        let number = rng.random_range(0..3);
        match rng.random_range(0..6) {
            0 | 1 => {
                let first = 8000 + 2 * number;
                let last = first + rng.random_range(0..3);
                let numbers = if first == last {
                    first.to_string()
                } else {
                    format!("{first}-{last}")
                };
                let protocol = if rng.random_bool(0.3) { "udp" } else { "tcp" };
                let key = format!("{place}:{numbers}/{protocol}");
                let mut value = format!("{name}:{first}");
                let mut shown = format!("{name}:{numbers}");
                if place == VIP && rng.random() {
                    value.push_str(" --local");
                    shown.push_str(" (local)");
                }
                let entry = [format!("publish/{key}"), shown];
                Self {
                    ports: Some((format!("{place}/{protocol}"), first, last)),
                    ..Self::of_line("publish", "publish", [&key, &value], entry)
                }
            }
            2 => {
                let [own, rival] = if place == VIP {
                    ["ipv4", "host"]
                } else {
                    ["host", "ipv4"]
                };
                let entry = [format!("egress/{name}/{own}"), place.to_owned()];
                Self {
                    rival: Some(format!("egress/{name}/{rival}")),
                    ..Self::of_line("egress", "egress", [&name.to_uppercase(), place], entry)
                }
            }
            3 => {
                let key = *["nas", "*.lab.example", "on"]
                    .choose(rng)
                    .expect("there are names");
                let address = format!("fd00::{}", number + 1);
                let entry = [format!("name/{key}"), address.clone()];
                Self::of_line("names", "name", [key, &address], entry)
            }
            4 => {
                let subnet = format!("192.168.{number}.0/24");
                let [approval, withdrawal] =
                    ["route", "withdrawn-route"].map(|kind| format!("{kind}/{subnet}/{peer}"));
                let (section, verb, entry, rival) = if rng.random() {
                    ("routes", "route", [approval, "approved".into()], withdrawal)
                } else {
                    (
                        "withdrawnRoutes",
                        "route --remove",
                        [withdrawal, "withdrawn".into()],
                        approval,
                    )
                };
                Self {
                    rival: Some(rival),
                    ..Self::of_line(section, verb, [&subnet, host], entry)
                }
            }
            _ => Self {
                document: policy(&format!("p{number}"), 80),
                command: None,
                entry: (format!("policy/p{number}/web"), "web".to_owned()),
                rival: None,
                ports: None,
            },
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        match (&self.ports, &other.ports) {
            (Some((at, first, last)), Some((other_at, other_first, other_last))) => {
                at == other_at && first <= other_last && other_first <= last
            }
            _ => false,
        }
    }

    fn replaces(&self, other: &Self) -> bool {
        self.entry.0 == other.entry.0 || self.rival.as_ref() == Some(&other.entry.0)
    }
}

/// The model: what is in force after `new` is applied to `held`; `None` if it must be refused.
fn result<'a>(held: &[&'a Setting], new: &[&'a Setting], prunes: bool) -> Option<Vec<&'a Setting>> {
    let is_kept = |old: &&Setting| !prunes && !new.iter().any(|setting| setting.replaces(old));
    let all = Vec::from_iter(
        held.iter()
            .copied()
            .filter(is_kept)
            .chain(new.iter().copied()),
    );
    let clashes = |(at, setting): (usize, &&Setting)| {
        let mut earlier = all[..at].iter();
        earlier.any(|other| setting.overlaps(other) || setting.replaces(other))
    };
    (!all.iter().enumerate().any(clashes)).then_some(all)
}

fn entries_of(settings: &[&Setting]) -> Entries {
    settings
        .iter()
        .map(|setting| setting.entry.clone())
        .collect()
}

/// Returns the action for each name whose value differs.
fn differences(before: &Entries, after: &Entries) -> BTreeMap<String, Value> {
    let action = |name: &String| {
        let action = match (before.get(name), after.get(name)) {
            (old, new) if old == new => return None,
            (None, _) => "add",
            (_, None) => "remove",
            _ => "change",
        };
        Some((name.clone(), json!(action)))
    };
    before
        .keys()
        .chain(after.keys())
        .filter_map(action)
        .collect()
}

/// Lines that the files, the command or the router refuse.
fn bad_lines() -> [Value; 6] {
    [
        cluster("publish", json!({"host1:0": "web:80"})),
        cluster("publish", json!({"host2:6783": "web:80"})),
        cluster("egress", json!({"other": "nowhere"})),
        cluster("egress", json!({"other": "10.32.0.9"})),
        cluster("names", json!({"other": ["::"]})),
        cluster("routes", json!({"192.168.9.0/24": "nowhere"})),
    ]
}

/// The model compares names and values. It does not compare the rules of policies, which only the
/// round trip of the export covers, nor the peers to which entries are bound.
fn follow_seed(fabric: &Fabric, hosts: &[Host], seed: u64) -> Result<()> {
    let rng = &mut StdRng::seed_from_u64(seed);
    let names = hosts
        .iter()
        .map(|host| Ok((host.name().to_owned(), host.peer_name()?)));
    let names = names.collect::<Result<Vec<_>>>()?;
    let pool = Vec::from_iter((0..60).map(|_| Setting::draw(rng, &names)));
    let admin = &hosts[0];
    let nothing = cluster("names", Value::Null);
    apply(
        admin,
        &write(fabric, "nothing.json", &nothing)?,
        &["--prune"],
    )?;
    let mut held = Vec::new();

    for round in 0..12 {
        for setting in pool.sample(rng, 2) {
            let Some(command) = &setting.command else {
                continue;
            };
            let outcome = admin.weft(&Vec::from_iter(command.split(' ')))?;
            let expected = result(&held, &[setting], false);
            ensure!(
                (outcome.code == 0) == expected.is_some(),
                "{command}: {outcome:?}"
            );
            held = expected.unwrap_or(held);
        }
        let before = entries(admin)?;
        ensure!(before == entries_of(&held), "after commands: {before:#?}");

        let format = if rng.random() { "json" } else { "text" };
        let export = write(fabric, "export", admin.expect(&["export", "-o", format])?)?;
        let plan = apply(admin, &export, &["--prune"])?;
        ensure!(plan["changed"] == false, "an export changes {plan}");

        let count = rng.random_range(0..4);
        let mut new = Vec::from_iter(pool.sample(rng, count));
        let kept = Vec::from_iter(held.iter().copied().filter(|_| rng.random_bool(0.6)));
        let kept = kept
            .into_iter()
            .filter(|old| !new.iter().any(|setting| setting.replaces(old)));
        new.extend(Vec::from_iter(kept));
        let directory = format!("{seed}-{round}");
        let git = write(fabric, &format!("{directory}/weft.json"), &nothing)?.with_file_name("");
        for (at, setting) in new.iter().enumerate() {
            write(
                fabric,
                &format!("{directory}/{}/{at}.yaml", at % 2),
                &setting.document,
            )?;
        }
        let has_bad_line = rng.random_bool(0.25);
        if has_bad_line {
            let line = bad_lines().choose(rng).context("there are lines")?.clone();
            write(fabric, &format!("{directory}/bad.yml"), line)?;
        }
        let prunes = rng.random_bool(0.6);
        let flags = if prunes { &["--prune"][..] } else { &[] };

        let tried = apply(admin, &git, &[flags, &["--dry-run"]].concat());
        ensure!(
            entries(admin)? == before,
            "a dry run has changed the cluster"
        );
        let done = apply(admin, &git, flags);
        let after = entries(admin)?;
        match (
            result(&held, &new, prunes).filter(|_| !has_bad_line),
            tried,
            done,
        ) {
            (Some(expected), Ok(tried), Ok(done)) => {
                ensure!(tried == done, "the dry run said {tried}, and then {done}");
                ensure!(after == entries_of(&expected), "{done} gave {after:#?}");
                let steps = done["changes"].as_array().into_iter().flatten();
                let name = |step: &Value| step["name"].as_str().unwrap_or_default().to_owned();
                let shown =
                    BTreeMap::from_iter(steps.map(|step| (name(step), step["action"].clone())));
                ensure!(shown == differences(&before, &after), "{done}");
                ensure!(done["changed"] == (before != after), "{done}");
                if rng.random_bool(0.3) {
                    apply(admin, &export, &["--prune"])?;
                    ensure!(entries(admin)? == before, "the export does not restore all");
                } else {
                    held = expected;
                }
            }
            (None, Err(tried), Err(done)) => {
                ensure!(
                    after == before,
                    "a failed apply has changed the cluster: {done}"
                );
                for error in [tried, done].map(|error| error.to_string()) {
                    let names_file = [".yaml: ", ".yml: "].iter().any(|end| error.contains(end));
                    ensure!(names_file, "no file is named: {error}");
                }
            }
            (expected, tried, done) => {
                let expected = expected.as_deref().map(entries_of);
                anyhow::bail!("round {round} should give {expected:#?}: {tried:?}, {done:?}")
            }
        }
    }
    Ok(())
}

#[test]
fn drawn_commands_and_files_give_what_the_model_says() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        seeds(0..1).try_for_each(|seed| {
            follow_seed(fabric, &hosts, seed).with_context(|| format!("WEFT_SEED={seed}"))
        })
    })
}
