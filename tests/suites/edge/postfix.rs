//! Real Postfix, which relays mail for the subnets of its own interfaces, behind published ports.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::edge::{Change, Client, Entrance, Host, Service, Story, World, play};
use weft_tests::process::Process;
use weft_tests::{Fabric, Netns, deadline, scenario};

const UNPACKED: &str = "/opt/weft-tests/mail";
const SOON: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the Postfix that is unpacked in `$1`, with a file system that no other process sees.
const POSTFIX: &str = r#"
for dir in /run /var/lib /var/spool; do mount -n -t tmpfs -o mode=755 tmpfs $dir; done
for dir in usr etc; do
  mkdir -p /run/upper/$dir /run/work/$dir
  mount -n -t overlay -o "lowerdir=$1/$dir:/$dir,upperdir=/run/upper/$dir,workdir=/run/work/$dir" \
    overlay /$dir
done
sed -i '/^postfix:/d; /^postdrop:/d' /etc/passwd /etc/group
echo postfix:x:60025:60025::/var/spool/postfix:/bin/false >>/etc/passwd
printf 'postfix:x:60025:\npostdrop:x:60026:\n' >>/etc/group
cp /usr/share/postfix/master.cf.dist /etc/postfix/master.cf
cat >/etc/postfix/main.cf <<END
compatibility_level = 3.6
myhostname = mail.example.org
mynetworks_style = subnet
inet_protocols = all
smtpd_peername_lookup = no
alias_maps =
maillog_file = /dev/stdout
END
postconf -F '*/*/chroot = n'
mkdir /var/spool/postfix
postfix start-fg
exit"#;

fn start_postfix(fabric: &Fabric, container: &Netns) -> Result<Process> {
    ensure!(
        Path::new(UNPACKED).exists(),
        "{UNPACKED} is missing: run `tests/scripts/setup.sh test-all`"
    );
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    shell.args(["sh", "-ec", POSTFIX, "postfix", UNPACKED]);
    Process::start(container, shell, &fabric.home().join("postfix.log"))
}

/// Offers mail for another domain, and returns the server's answer to the recipient.
fn offer_mail(server: IpAddr) -> Result<String> {
    let mut stream = TcpStream::connect_timeout(&(server, 25).into(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut answers = BufReader::new(stream.try_clone()?).lines();
    let mut answer = answers.next().context("no greeting")??;
    for command in [
        "HELO client.example",
        "MAIL FROM:<sender@client.example>",
        "RCPT TO:<someone@elsewhere.example>",
    ] {
        ensure!(answer.starts_with('2'), "before {command}: {answer}");
        stream.write_all(format!("{command}\r\n").as_bytes())?;
        answer = answers.next().context("no answer")??;
    }
    Ok(answer)
}

/// Returns the first answer that a client gets. A wrong one is not asked for again.
fn first_answer(client: &Netns, server: &str) -> Result<String> {
    let address = server.parse()?;
    let offer = || client.run(|| offer_mail(address)).map(Some);
    Ok(deadline::until(&format!("Postfix answers at {server}"), SOON, offer)?.0)
}

/// The game keeps the VIPs on office1, away from the mail server. No container has an egress.
fn story() -> Story {
    let world = World {
        has_ipv6: true,
        rp_filter: 1,
        ..World::default()
    };
    let steps = vec![vec![
        Change::Deploy(Service::Mail, Host::Office2),
        Change::RunOneOff(Host::Office2),
        Change::Deploy(Service::Game, Host::Office1),
        Change::Publish(Service::Game, Entrance::Vip),
    ]];
    Story { world, steps }
}

#[test]
fn postfix_relays_for_its_neighbour_but_for_no_stranger_at_a_published_port() -> Result<()> {
    scenario(|fabric| {
        let network = play(fabric, "Postfix", &story(), None)?;
        let [mail, neighbour] = network.containers(Service::Mail)[..] else {
            anyhow::bail!("the service has not two containers");
        };
        let _postfix = start_postfix(fabric, mail)?;

        let listed = mail.ip("-brief address show to 10.32.0.0/12")?;
        let mut words = listed.split([' ', '/']);
        let own = words.find_map(|word| word.parse::<Ipv4Addr>().ok());
        let own = own.context("no address on Weft")?;
        for server in [own.to_string(), format!("fd00:32::{own}")] {
            let answer = first_answer(neighbour, &server)?;
            ensure!(answer.starts_with("250"), "at {server}: {answer}");
        }

        for entrance in ["vps1", "192.168.1.50", "[2001:db8:a::32]"] {
            let publish = format!("weft publish '{entrance}:25' mail.edge:25");
            network.run(Host::Office1, &publish)?;
        }
        let mut relayed = Vec::new();
        for (client, servers) in [
            (Client::Visitor, ["203.0.113.10", "2001:db8:3::a"]),
            (Client::Visitor, ["198.18.1.50", "2001:db8:a::32"]),
            (Client::Laptop, ["192.168.1.50", "2001:db8:a::32"]),
        ] {
            for server in servers {
                let answer = first_answer(network.client(client), server)?;
                if !answer.contains("Relay access denied") {
                    relayed.push(format!("{client:?} at {server}: {answer}"));
                }
            }
        }
        ensure!(relayed.is_empty(), "an open relay: {relayed:#?}");

        let addresses = network.run(Host::Office1, "ip -brief address")?;
        let has_vips = addresses.contains("192.168.1.50/") && addresses.contains(":a::32/");
        ensure!(has_vips, "the VIPs have left office1: {addresses}");
        Ok(())
    })
}
