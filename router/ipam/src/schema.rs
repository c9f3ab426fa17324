//! Converts the types of IPAM to and from their messages.

use weft_gossip::schema::{Schema, Unreadable, required};
use weft_schema::{ipam as wire, state};

use crate::address::Span;
use crate::arbiter::{Lease, Lessee, Timestamp};
use crate::consensus::{Ballot, Decree, Vote};
use crate::contract::Snapshot;
use crate::published::{AllocatorSummary, Denial, Goal, Query};
use crate::ring::{Assignment, Epoch, Segment};

weft_gossip::empty_schema!(Denial);

impl Schema for AllocatorSummary {
    type Wire = wire::AllocatorSummary;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            range: self.range.to_wire(),
            cluster: self.cluster.to_wire(),
            free: self.free,
            vote: self.vote.to_wire(),
            awaited: self.awaited.clone(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            range: Schema::from_wire(wire.range)?,
            cluster: Schema::from_wire(wire.cluster)?,
            free: wire.free,
            vote: Schema::from_wire(wire.vote)?,
            awaited: wire.awaited,
        })
    }
}

impl Schema for Ballot {
    type Wire = wire::Ballot;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            round: self.round,
            proposer: self.proposer.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            round: wire.round,
            proposer: Schema::from_wire(wire.proposer)?,
        })
    }
}

impl Schema for Vote {
    type Wire = wire::Vote;

    fn to_wire(&self) -> Self::Wire {
        let accepted = self
            .accepted
            .as_ref()
            .map(|(ballot, decree)| wire::Proposal {
                ballot: Some(ballot.to_wire()),
                cluster: decree.cluster_id.to_wire(),
                members: decree.members.to_wire(),
            });
        Self::Wire {
            promised: self.promised.to_wire(),
            accepted,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let accepted = match wire.accepted {
            Some(proposal) => {
                let decree = Decree {
                    cluster_id: Schema::from_wire(proposal.cluster)?,
                    members: Schema::from_wire(proposal.members)?,
                };
                Some((required(proposal.ballot)?, decree))
            }
            None => None,
        };
        Ok(Self {
            promised: Schema::from_wire(wire.promised)?,
            accepted,
        })
    }
}

impl Schema for Segment {
    type Wire = wire::Segment;

    fn to_wire(&self) -> Self::Wire {
        let Epoch { fence, grant, bid } = self.assignment.epoch;
        let owner = self.assignment.owner.to_wire();
        Self::Wire {
            first: self.span.first(),
            last: self.span.last(),
            owner,
            fence,
            grant,
            bid,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let epoch = Epoch {
            fence: wire.fence,
            grant: wire.grant,
            bid: wire.bid,
        };
        Ok(Self {
            span: Span::new(wire.first, wire.last).ok_or(Unreadable)?,
            assignment: Assignment {
                owner: Schema::from_wire(wire.owner)?,
                epoch,
            },
        })
    }
}

impl Schema for Query {
    type Wire = wire::Query;

    fn to_wire(&self) -> Self::Wire {
        let goal = match self.goal {
            Goal::Within(subnet) => wire::Goal::Within(subnet.to_wire()),
            Goal::Exactly(address) => wire::Goal::Exactly(address),
        };
        Self::Wire {
            goal: Some(goal),
            asked: self.asked.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let goal = match wire.goal.ok_or(Unreadable)? {
            wire::Goal::Within(subnet) => Goal::Within(Schema::from_wire(subnet)?),
            wire::Goal::Exactly(address) => Goal::Exactly(address),
        };
        Ok(Self {
            goal,
            asked: Schema::from_wire(wire.asked)?,
        })
    }
}

impl Schema for Lease {
    type Wire = wire::Lease;

    fn to_wire(&self) -> Self::Wire {
        let lessee = match &self.lessee {
            Lessee::Container => wire::Lessee::Container(()),
            Lessee::Bridge => wire::Lessee::Bridge(()),
            Lessee::External(id) => wire::Lessee::External(wire::External { id: id.clone() }),
        };
        Self::Wire {
            since: self.since.0,
            lessee: Some(lessee),
            has_yielded: self.has_yielded,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let lessee = match wire.lessee {
            Some(wire::Lessee::Container(())) => Lessee::Container,
            Some(wire::Lessee::Bridge(())) => Lessee::Bridge,
            Some(wire::Lessee::External(external)) => Lessee::External(external.id),
            // A kind of lessee that this version does not know. The lease must stay readable, or
            // its address would look free.
            None => Lessee::External(None),
        };
        Ok(Self {
            since: Timestamp(wire.since),
            lessee,
            has_yielded: wire.has_yielded,
        })
    }
}

impl Schema for Snapshot {
    type Wire = state::Snapshot;

    fn to_wire(&self) -> Self::Wire {
        let leases = self.leases.iter().cloned();
        Self::Wire {
            me: self.me.to_wire(),
            range: self.range.to_wire(),
            cluster: self.cluster.to_wire(),
            range_changed: self.range_changed,
            ring: self.ring.to_wire(),
            declaration: self.declaration.to_wire(),
            leases: leases
                .map(|(address, id)| state::Allocation {
                    address: address.to_wire(),
                    id,
                })
                .collect(),
            abandoned: self.abandoned.to_wire(),
            vote: Some(self.vote.to_wire()),
            voters: self.voters.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let leases = wire
            .leases
            .into_iter()
            .map(|lease| Ok((Schema::from_wire(lease.address)?, lease.id)));
        Ok(Self {
            me: Schema::from_wire(wire.me)?,
            range: Schema::from_wire(wire.range)?,
            cluster: Schema::from_wire(wire.cluster)?,
            range_changed: wire.range_changed,
            ring: Schema::from_wire(wire.ring)?,
            declaration: Schema::from_wire(wire.declaration)?,
            leases: leases.collect::<Result<_, _>>()?,
            abandoned: Schema::from_wire(wire.abandoned)?,
            vote: required(wire.vote)?,
            voters: Schema::from_wire(wire.voters)?,
        })
    }
}
