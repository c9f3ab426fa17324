//! Traffic control (tc): the `clsact` qdisc of an interface, and BPF filters on its hooks.

use std::collections::BTreeMap;
use std::fmt;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use netlink_packet_core::{
    DefaultNla, Emitable as _, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, Nla as _,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcActionAttribute, TcActionGeneric, TcActionMirror, TcActionMirrorOption, TcActionOption,
    TcActionType, TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcFilterU32Option,
    TcHandle, TcMessage, TcMirror, TcMirrorActionType, TcOption,
};

use super::netlink::{Kernel, ask, retry_while_busy};
use crate::error::Error;
use crate::tracked::Object;

const CLSACT: &str = "clsact";
/// The handle of an `ingress` or a `clsact` qdisc. An interface can have only one of the two.
const HANDLE: TcHandle = TcHandle::new(u16::MAX, 0);
const TCA_BPF_ACT: u16 = 1;
/// The type of the first attribute in a list of actions.
const FIRST_ACTION: u16 = 1;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
/// `ETH_P_ALL`.
const ALL_PROTOCOLS: u16 = 3;

/// The qdisc that holds an interface's filters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Qdisc {
    /// It has both hooks.
    Clsact,
    /// It has no egress hook.
    Ingress,
}

/// A hook of the `clsact` qdisc.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hook {
    Ingress,
    Egress,
}

impl Hook {
    fn parent(self) -> TcHandle {
        let minor = match self {
            Self::Ingress => TcHandle::MIN_INGRESS,
            Self::Egress => TcHandle::MIN_EGRESS,
        };
        TcHandle::new(HANDLE.major, minor)
    }
}

/// What a filter runs.
#[derive(Clone, Copy)]
pub(crate) enum Program<'a> {
    Classic(&'a [libc::sock_filter]),
    /// An eBPF program that the kernel has loaded.
    Extended(BorrowedFd<'static>),
}

/// A filter. Its hook, priority and handle identify it on an interface.
#[derive(Clone, Copy)]
pub(crate) struct Filter<'a> {
    pub(crate) hook: Hook,
    pub(crate) priority: u16,
    pub(crate) handle: u32,
    pub(crate) program: Program<'a>,
    /// The index of the interface to which matching frames go. Without one, the program returns
    /// the verdict.
    pub(crate) redirect: Option<u32>,
}

impl Filter<'_> {
    /// Whether it only stands for its place.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self.program, Program::Classic([]))
    }
}

/// A [`Filter`] of a known priority, as the kernel lists it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Listed {
    hook: Hook,
    pub(crate) handle: u32,
    /// The attribute with its instructions; `None` for eBPF.
    program: Option<DefaultNla>,
}

impl From<Filter<'_>> for Listed {
    fn from(filter: Filter<'_>) -> Self {
        Self {
            hook: filter.hook,
            handle: filter.handle,
            program: options(filter).iter().find_map(program),
        }
    }
}

impl Object for Listed {
    type Key = (Hook, u32);

    fn key(&self) -> Self::Key {
        (self.hook, self.handle)
    }
}

impl fmt::Display for Listed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hook = match self.hook {
            Hook::Ingress => "ingress",
            Hook::Egress => "egress",
        };
        write!(f, "{hook} tc filter {:#x}", self.handle)
    }
}

fn program(option: &TcFilterBpfOption) -> Option<DefaultNla> {
    match option {
        TcFilterBpfOption::Other(raw) if raw.kind() == TCA_BPF_OPS => Some(raw.clone()),
        _ => None,
    }
}

/// Returns the qdisc of each interface that has one, by ifindex.
pub(crate) async fn qdiscs(kernel: &Kernel) -> Result<BTreeMap<u32, Qdisc>, Error> {
    let request = RouteNetlinkMessage::GetQdisc(TcMessage::default());
    let mut found = BTreeMap::new();
    for row in dump(kernel, "qdiscs", &request).await? {
        if let RouteNetlinkMessage::NewQdisc(qdisc) = row
            && qdisc.header.parent == TcHandle::CLSACT
        {
            let is_clsact = qdisc.attributes.contains(&kind(CLSACT));
            let kind = if is_clsact {
                Qdisc::Clsact
            } else {
                Qdisc::Ingress
            };
            found.insert(qdisc.header.index.cast_unsigned(), kind);
        }
    }
    Ok(found)
}

/// The traffic control of one interface.
pub(crate) struct Device<'a> {
    pub(crate) kernel: &'a Kernel,
    pub(crate) name: &'a str,
    pub(crate) index: u32,
}

impl Device<'_> {
    /// Adds the `clsact` qdisc. Fails with `EEXIST` if there is a [`Qdisc`].
    pub(crate) async fn add_clsact(&self) -> Result<(), Error> {
        let mut message = self.message(TcHandle::CLSACT, HANDLE);
        message.attributes.push(kind(CLSACT));
        let request = RouteNetlinkMessage::NewQdisc(message);
        self.send("add a qdisc to", request, NLM_F_CREATE | NLM_F_EXCL)
            .await
    }

    /// Removes the [`Qdisc`], with its filters.
    pub(crate) async fn remove_qdisc(&self) -> Result<(), Error> {
        let message = self.message(TcHandle::CLSACT, HANDLE);
        let request = RouteNetlinkMessage::DelQdisc(message);
        self.send("remove a qdisc from", request, 0).await
    }

    /// Adds a filter, or replaces it in one step.
    pub(crate) async fn write(&self, filter: Filter<'_>) -> Result<(), Error> {
        let mut message = self.filter_message(filter);
        let options = options(filter).into_iter().map(TcOption::Bpf).collect();
        message.attributes.push(TcAttribute::Options(options));
        let request = RouteNetlinkMessage::NewFilter(message);
        self.send("add a tc filter to", request, NLM_F_CREATE).await
    }

    /// Removes a filter, if it is there.
    pub(crate) async fn remove(&self, filter: Filter<'_>) -> Result<(), Error> {
        let request = RouteNetlinkMessage::DelFilter(self.filter_message(filter));
        match self.send("remove a tc filter from", request, 0).await {
            // `EINVAL` stands for a missing qdisc or chain, or for a filter of another kind, and
            // `EOPNOTSUPP` for another program's shared block.
            Err(error)
                if error.is(&[libc::ENOENT, libc::EINVAL, libc::ENODEV, libc::EOPNOTSUPP]) =>
            {
                Ok(())
            }
            result => result,
        }
    }

    /// Returns the BPF filters with this priority, on both hooks.
    pub(crate) async fn filters(&self, priority: u16) -> Result<Vec<Listed>, Error> {
        let mut found = Vec::new();
        for hook in [Hook::Ingress, Hook::Egress] {
            let query = self.message(hook.parent(), TcHandle::UNSPEC);
            let request = RouteNetlinkMessage::GetFilter(query);
            for row in dump(self.kernel, "tc filters", &request).await? {
                if let RouteNetlinkMessage::NewFilter(filter) = row
                    && filter.header.info >> 16 == u32::from(priority)
                    && filter.attributes.contains(&kind(TcFilterBpf::KIND))
                {
                    let options = filter.attributes.iter().flat_map(options_of);
                    let mut programs = options.filter_map(|option| match option {
                        TcOption::Bpf(option) => program(option),
                        _ => None,
                    });
                    found.push(Listed {
                        hook,
                        handle: filter.header.handle.into(),
                        program: programs.next(),
                    });
                }
            }
        }
        Ok(found)
    }

    /// Returns the indexes of the interfaces to which the `u32` filters of the `ingress` qdisc
    /// redirect; `None` if it has a filter of another kind.
    pub(crate) async fn redirections(&self) -> Result<Option<Vec<u32>>, Error> {
        let request = RouteNetlinkMessage::GetFilter(self.message(HANDLE, TcHandle::UNSPEC));
        let mut targets = Vec::new();
        for row in dump(self.kernel, "tc filters", &request).await? {
            let RouteNetlinkMessage::NewFilter(filter) = row else {
                continue;
            };
            if !filter.attributes.contains(&kind("u32")) {
                return Ok(None);
            }
            targets.extend(filter.attributes.iter().flat_map(targets_of));
        }
        // The `bandwidth` plugin has the same action twice.
        targets.dedup();
        Ok(Some(targets))
    }

    fn message(&self, parent: TcHandle, handle: TcHandle) -> TcMessage {
        let mut message = TcMessage::with_index(self.index.cast_signed());
        message.header.parent = parent;
        message.header.handle = handle;
        message
    }

    fn filter_message(&self, filter: Filter<'_>) -> TcMessage {
        let mut message = self.message(filter.hook.parent(), filter.handle.into());
        message.header.info = u32::from(filter.priority) << 16 | u32::from(ALL_PROTOCOLS.to_be());
        message.attributes.push(kind(TcFilterBpf::KIND));
        message
    }

    async fn send(
        &self,
        operation: &'static str,
        request: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<(), Error> {
        let request = self.kernel.send(request, flags | NLM_F_ACK);
        ask(self.name, operation, request).await.map(drop)
    }
}

async fn dump(
    kernel: &Kernel,
    object: &str,
    request: &RouteNetlinkMessage,
) -> Result<Vec<RouteNetlinkMessage>, Error> {
    retry_while_busy(object, "list", || kernel.send(request.clone(), NLM_F_DUMP)).await
}

fn kind(name: &str) -> TcAttribute {
    TcAttribute::Kind(name.to_owned())
}

fn options(filter: Filter<'_>) -> Vec<TcFilterBpfOption> {
    let raw = |kind, value| TcFilterBpfOption::Other(DefaultNla::new(kind, value));
    let verdict = match filter.redirect {
        Some(index) => raw(TCA_BPF_ACT, redirection(index)),
        None => TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
    };
    let steps = match filter.program {
        Program::Classic(steps) => steps,
        Program::Extended(program) => {
            let descriptor = program.as_raw_fd().cast_unsigned();
            return vec![TcFilterBpfOption::ProgFd(descriptor), verdict];
        }
    };
    let mut instructions = Vec::new();
    for step in steps {
        instructions.extend(step.code.to_ne_bytes());
        instructions.extend([step.jt, step.jf]);
        instructions.extend(step.k.to_ne_bytes());
    }
    let length = u16::try_from(steps.len()).expect("our programs are short");
    vec![
        raw(TCA_BPF_OPS_LEN, length.to_ne_bytes().into()),
        raw(TCA_BPF_OPS, instructions),
        verdict,
    ]
}

/// Encodes `action mirred egress redirect dev <index>`.
fn redirection(index: u32) -> Vec<u8> {
    let mut generic = TcActionGeneric::default();
    generic.action = TcActionType::Stolen;
    let mirror = TcMirror::new(generic, TcMirrorActionType::EgressRedir, index);
    let parameters = TcActionOption::Mirror(TcActionMirrorOption::Params(mirror));
    let attributes = [
        TcActionAttribute::Kind(TcActionMirror::KIND.to_owned()),
        TcActionAttribute::Options(vec![parameters]),
    ];
    let mut action = Vec::new();
    let mut list = Vec::new();
    attributes
        .emit(&mut action)
        .and_then(|()| [DefaultNla::new(FIRST_ACTION, action)].emit(&mut list))
        .expect("the action is short");
    list
}

fn options_of(attribute: &TcAttribute) -> &[TcOption] {
    match attribute {
        TcAttribute::Options(options) => options,
        _ => &[],
    }
}

/// Returns the interfaces that the `mirred` actions in an attribute of a `u32` filter name.
fn targets_of(attribute: &TcAttribute) -> Vec<u32> {
    let actions = options_of(attribute)
        .iter()
        .filter_map(|option| match option {
            TcOption::U32(TcFilterU32Option::Action(actions)) => Some(actions),
            _ => None,
        });
    let attributes = actions.flatten().flat_map(|action| &action.attributes);
    let options = attributes.filter_map(|attribute| match attribute {
        TcActionAttribute::Options(options) => Some(options),
        _ => None,
    });
    let targets = options.flatten().filter_map(|option| match option {
        TcActionOption::Mirror(TcActionMirrorOption::Params(mirror)) => Some(mirror.ifindex),
        _ => None,
    });
    targets.collect()
}
