//! The commands, their flags and their environment variables. The doc comments are the help texts.

mod cluster;
mod launch;

use std::path::PathBuf;

use clap::{Arg, Args as Group, Parser, Subcommand, ValueEnum};
use weft_gossip::Target;

use super::value::{AddressArgument, ContainerName, Id, Label, Subnet, Timeout};
pub(super) use cluster::{
    Apply, Egress, EntriesCommand, Name, NewToken, PolicyCommand, Publish, Renew, Route, Signing,
    TokenCommand,
};
pub(super) use launch::{Launch, RouterFlags, Setup};
use weft_router::config::{InterfaceName, Nickname};

/// Encrypted overlay network for containers, with a gossip control plane.
#[derive(Debug, Parser)]
#[command(name = "weft", version, max_term_width = 100)]
pub(super) struct Args {
    /// Router API socket
    #[arg(
        long,
        global = true,
        value_name = "PATH",
        env = "WEFT_SOCKET",
        default_value = weft_api::DEFAULT_SOCKET
    )]
    pub socket: PathBuf,
    /// Config file [default: /etc/weft/weft.toml]
    #[arg(long, global = true, value_name = "FILE", env = "WEFT_CONFIG")]
    pub config: Option<PathBuf>,
    /// Output format
    #[arg(
        long,
        short,
        global = true,
        value_name = "text|json",
        value_enum,
        hide_possible_values = true,
        default_value = "text"
    )]
    pub output: OutputFormat,
    /// Alias for '-o json'
    #[arg(long, global = true, hide = true)]
    pub json: bool,
    #[command(subcommand)]
    pub command: Command,
}

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFormat {
    /// Human-readable text
    Text,
    /// Machine-readable JSON
    Json,
}

/// The footer of `weft launch --help`.
const LAUNCH_FOOTER: &str = "Every flag can also be set in the config file (port = 7000) or the \
                             environment (WEFT_PORT=7000).";

/// The footer of `weft init --help` and `weft join --help`.
const SETUP_FOOTER: &str =
    "All flags of 'weft launch' are accepted, and are saved in the config file.
On a host that is set up, this installs this build and applies changed flags.";

/// Hides the less common flags of `weft launch` in the help of `weft init` and `weft join`.
fn hide_uncommon(arg: Arg) -> Arg {
    let common = [
        "token",
        "peers",
        "secret_file",
        "nickname",
        "range",
        "trusted_subnets",
        "site",
        "gateway",
        "force",
        "no_dial",
    ];
    let is_common = common.contains(&arg.get_id().as_str());
    arg.hide(!is_common)
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Found an encrypted cluster, and run the router as a service
    #[command(after_help = SETUP_FOOTER, mut_args(hide_uncommon))]
    Init(Box<Setup>),
    /// Print a token with which one host joins within an hour
    Token {
        #[command(subcommand)]
        command: Option<TokenCommand>,
        #[command(flatten)]
        new: NewToken,
    },
    /// Join a cluster, and run the router as a service
    #[command(after_help = SETUP_FOOTER, mut_args(hide_uncommon))]
    Join {
        /// '-' reads the output of 'weft token' from stdin. Peers after it replace the addresses in
        /// it
        #[arg(value_name = "TOKEN")]
        token: String,
        /// Dial no address of the token, and let a host behind NAT dial this one with 'weft peer
        /// add'
        #[arg(long, conflicts_with = "peers")]
        no_dial: bool,
        #[command(flatten)]
        flags: Box<Setup>,
    },
    /// Run the router in the foreground until SIGTERM or SIGINT
    #[command(after_help = LAUNCH_FOOTER)]
    Launch {
        #[command(flatten)]
        flags: Box<Launch>,
        /// Validate the settings and the secret file, and exit
        #[arg(long)]
        check: bool,
        /// Write the routes that a booting host needs, and exit; used by weft-guard.service
        #[arg(long, hide = true, conflicts_with = "check")]
        guard: bool,
        /// Refuse to run unencrypted unless the settings say so; used by weft.service
        #[arg(long, hide = true)]
        service: bool,
    },
    /// Show router health, peers and any problems
    Status {
        /// Show one section in detail
        #[arg(value_enum)]
        section: Option<Section>,
        /// Refresh every second
        #[arg(long, short)]
        watch: bool,
        /// Wait until all hosts answer and none has an error; exit with 1 after this time [default:
        /// 60s]
        #[arg(long, value_name = "DURATION", num_args = 0..=1, require_equals = true)]
        #[arg(default_missing_value = "60s", conflicts_with = "watch")]
        wait: Option<Timeout>,
    },
    /// Diagnose this host and the path to every peer
    Doctor {
        /// Print pending kernel changes instead of running the checks
        #[arg(long)]
        plan: bool,
        /// External address to ping [default: the host's default gateway]
        #[arg(long, value_name = "ADDRESS")]
        outside: Option<std::net::Ipv4Addr>,
        #[command(flatten)]
        router: RouterFlags,
    },
    /// Test reachability and latency of a peer or container
    Ping {
        /// Number of requests to send
        #[arg(long, short, value_name = "N", default_value = "3")]
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        count: u32,
        /// Peer name or nickname, or container name or IP address
        #[arg(value_name = "PEER|CONTAINER")]
        to: String,
    },
    /// Stream peer, container and packet drop events
    Events,
    /// Capture container traffic, unencrypted
    Capture(Capture),
    /// Show a live topology map in the browser
    Map {
        /// Print the URL without opening a browser
        #[arg(long)]
        no_open: bool,
    },
    /// Dump diagnostics for a bug report, without secrets
    Report,
    /// Manage peers
    #[command(subcommand)]
    Peer(PeerCommand),
    /// Attach a container (network namespace) to the overlay
    Attach(Attach),
    /// Detach a container from the overlay
    Detach(Detach),
    /// Open this host to containers, and be their gateway
    Expose {
        /// Address and prefix length [default: allocated by IPAM]
        #[arg(value_name = "CIDR")]
        cidr: Option<AddressArgument>,
    },
    /// Undo 'expose'
    Hide,
    /// Allocate and release IP addresses without attaching
    #[command(subcommand)]
    Ipam(IpamCommand),
    /// Found a cluster here, or again after all state is lost
    Found {
        /// Found it even if some peers do not answer
        #[arg(long)]
        force: bool,
    },
    /// Wait until IPAM is ready to allocate addresses
    Prime(Wait),
    /// Manage network policies
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Publish containers on a host's address or a virtual IP
    Publish(Publish),
    /// Let containers leave through a host or a virtual IP
    Egress(Egress),
    /// List the routed subnets, or approve that of a member
    Route(Route),
    /// List the DNS names of machines, or add one
    Name(Name),
    /// Print all ports, egress, names, routes and policies as YAML
    Export,
    /// Apply such files to the cluster, all or nothing
    Apply(Apply),
    /// Install or remove the CNI plugin on this host
    #[command(subcommand)]
    Cni(CniCommand),
    /// Test pod connectivity in a Kubernetes cluster
    #[command(disable_help_flag = true)]
    ConnectivityTest {
        /// See 'weft connectivity-test --help'
        #[arg(
            value_name = "OPTIONS",
            trailing_var_arg = true,
            allow_hyphen_values = true
        )]
        arguments: Vec<std::ffi::OsString>,
    },
    /// Leave the cluster, detach containers and remove all state
    Reset {
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        router: RouterFlags,
    },
    /// Leave the cluster, and remove what 'init' or 'join' set up
    Uninstall {
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        router: RouterFlags,
    },
    /// Generate or rotate the cluster secret
    #[command(subcommand)]
    Secret(SecretCommand),
    /// List or renew the cluster's policies, VIPs and static IPs
    Entries {
        #[command(subcommand)]
        command: Option<EntriesCommand>,
    },
    /// Print a shell completion script
    Completions {
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Print the version
    Version,
    /// Alias for 'peer add'
    #[command(hide = true)]
    Connect(PeerAdd),
    /// Alias for 'peer forget'
    #[command(hide = true)]
    Forget(PeerForget),
    /// Alias for 'peer remove'
    #[command(hide = true)]
    Rmpeer(PeerRemove),
    /// Write the man pages to a directory
    #[command(hide = true)]
    Man { directory: PathBuf },
    /// Write the reference pages to a directory
    #[command(hide = true)]
    Reference { directory: PathBuf },
}

/// The flags with which `reset` and `uninstall` do not ask.
#[derive(Clone, Copy, Debug, Group)]
pub(super) struct Consent {
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    pub yes: bool,
    /// Do not ask, and go on even if the router is stopped or no peer can take over its addresses
    #[arg(long)]
    pub force: bool,
}

/// A section of `weft status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Section {
    Connections,
    Peers,
    Ipam,
    Targets,
    Attachments,
    Names,
}

#[derive(Debug, Subcommand)]
pub(super) enum PeerCommand {
    /// Connect to peers now and after every restart
    #[command(visible_alias = "connect")]
    Add(PeerAdd),
    /// Stop dialling these addresses; open connections are kept
    Forget(PeerForget),
    /// Lock a host out, and reclaim its addresses
    Remove(PeerRemove),
    /// Authorize the hosts that have joined while there is no admin
    Authorize(Signing),
    /// List known peers (same as 'status peers')
    List,
}

#[derive(Debug, Group)]
pub(super) struct Capture {
    /// Only traffic to and from containers on this peer
    #[arg(long, value_name = "PEER")]
    pub peer: Option<String>,
    /// Only traffic of this container (name, pod name, ID, network namespace or IP address)
    #[arg(long, value_name = "CONTAINER")]
    pub container: Option<String>,
    /// Write a pcap file for Wireshark or tcpdump; '-' for stdout
    #[arg(long, short, value_name = "FILE")]
    pub write: Option<PathBuf>,
    /// Exit after this many frames
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// Filter in tcpdump syntax, such as 'icmp or port 80'
    #[arg(value_name = "FILTER")]
    pub filter: Vec<String>,
}

#[derive(Debug, Group)]
pub(super) struct PeerAdd {
    /// HOST, HOST:PORT, [IPV6]:PORT or quic://HOST[:PORT]
    #[arg(required = true, value_name = "PEER")]
    pub peers: Vec<Target>,
    /// Replace the list of targets instead of adding to it
    #[arg(long)]
    pub replace: bool,
}

#[derive(Debug, Group)]
pub(super) struct PeerForget {
    /// Target addresses, as listed by 'weft status targets'
    #[arg(required = true, value_name = "PEER")]
    pub peers: Vec<Target>,
}

#[derive(Debug, Group)]
pub(super) struct PeerRemove {
    /// Peer name or nickname
    #[arg(value_name = "NAME", required_unless_present = "unreachable")]
    pub names: Vec<Nickname>,
    /// Reclaim the addresses of all unreachable peers of this site; they can come back
    #[arg(long, conflicts_with = "names")]
    pub unreachable: bool,
    /// Remove without a majority, and even a host that runs
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub signing: Signing,
}

#[derive(Debug, Group)]
pub(super) struct Attach {
    /// Attachment ID [default: derived from the network namespace]
    #[arg(long)]
    pub id: Option<Id>,
    /// DNS name of the container; repeatable [default: the network namespace's name]
    #[arg(long = "name", value_name = "NAME")]
    pub names: Vec<ContainerName>,
    /// Namespace for names and policies; others resolve the container as NAME.NAMESPACE
    #[arg(long, short, value_name = "NAMESPACE")]
    pub namespace: Option<ContainerName>,
    /// Label that policies can select on; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<Label>,
    /// Static IP address instead of an allocated one; repeatable
    #[arg(long = "address", value_name = "CIDR")]
    pub addresses: Vec<AddressArgument>,
    /// Interface name inside the network namespace
    #[arg(long, value_name = "NAME", default_value = "eth0")]
    pub ifname: InterfaceName,
    /// Do not set a default route in the network namespace
    #[arg(long)]
    pub no_default_route: bool,
    /// Disable anti-spoofing, for a container that routes, bridges or serves DHCP
    #[arg(long)]
    pub no_spoof_check: bool,
    #[command(flatten)]
    pub wait: Wait,
    /// Network namespace: a path, a name under /run/netns, or pid:N
    #[arg(value_name = "NETNS")]
    pub netns: String,
}

#[derive(Debug, Group)]
pub(super) struct Detach {
    /// Attachment ID [default: derived from the network namespace]
    #[arg(long)]
    pub id: Option<Id>,
    /// Container name, or network namespace: a path, a name under /run/netns, or pid:N
    #[arg(value_name = "NETNS")]
    pub netns: String,
}

#[derive(Debug, Subcommand)]
pub(super) enum CniCommand {
    /// Install the CNI plugin and its network configuration
    Install(CniInstall),
    /// Remove the CNI plugin and, if unmodified, its configuration
    Uninstall(CniDirs),
}

#[derive(Debug, Group)]
pub(super) struct CniInstall {
    /// Plugin binary to install [default: weft-net next to this binary]
    #[arg(long, value_name = "PATH")]
    pub from: Option<PathBuf>,
    #[command(flatten)]
    pub dirs: CniDirs,
    /// Keep running until SIGTERM or SIGINT, for use in a DaemonSet
    #[arg(long)]
    pub stay: bool,
    /// With --stay: install not at once, but whenever this file appears
    #[arg(long, value_name = "PATH", requires = "stay")]
    pub when: Option<PathBuf>,
    /// With --stay: bridge to keep in firewalld's trusted zone
    #[arg(long, value_name = "NAME", env = "WEFT_BRIDGE", default_value = "weft")]
    pub bridge: InterfaceName,
    #[command(flatten, next_help_heading = "With --stay")]
    pub logging: weft_program::log::LogFlags,
}

/// The directories that container runtimes read.
#[derive(Debug, Group)]
pub(super) struct CniDirs {
    /// CNI plugin directory
    #[arg(long, value_name = "DIR", default_value = CniDirs::BIN)]
    pub bin_dir: PathBuf,
    /// CNI configuration directory
    #[arg(long, value_name = "DIR", default_value = CniDirs::CONF)]
    pub conf_dir: PathBuf,
}

impl CniDirs {
    pub(super) const BIN: &str = "/opt/cni/bin";
    pub(super) const CONF: &str = "/etc/cni/net.d";
}

#[derive(Debug, Subcommand)]
pub(super) enum IpamCommand {
    /// Allocate an address; idempotent for the same ID
    Allocate {
        #[command(flatten)]
        allocation: Allocation,
        /// Allocate from this subnet
        #[arg(value_name = "CIDR")]
        cidr: Option<Subnet>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Allocate a specific address
    Claim {
        #[command(flatten)]
        allocation: Allocation,
        /// Address to claim
        #[arg(value_name = "CIDR")]
        cidr: AddressArgument,
        #[command(flatten)]
        wait: Wait,
    },
    /// Release the addresses of an ID
    Release {
        #[command(flatten)]
        allocation: Allocation,
        /// Release only this address
        #[arg(value_name = "CIDR")]
        cidr: Option<AddressArgument>,
    },
    /// Print the addresses of an ID
    Lookup {
        #[command(flatten)]
        allocation: Allocation,
        /// Print only addresses in this subnet
        #[arg(value_name = "CIDR")]
        cidr: Option<AddressArgument>,
    },
}

#[derive(Debug, Group)]
pub(super) struct Allocation {
    /// ID of the allocation, such as a container ID
    #[arg(long)]
    pub id: Id,
}

#[derive(Debug, Group)]
pub(super) struct Wait {
    /// Maximum time to wait, such as 500ms, 10s or 2m
    #[arg(long, value_name = "TIME", default_value = "10s")]
    pub timeout: Timeout,
}

#[derive(Debug, Subcommand)]
pub(super) enum SecretCommand {
    /// Print a new 256-bit secret
    Generate,
    /// Start to replace a stolen or lost secret; this host becomes an admin
    Rotate,
    /// Finish a rotation, and shut out the hosts that lack the new secret
    Retire {
        /// Go on even if some hosts have only the old secret
        #[arg(long)]
        force: bool,
    },
}
