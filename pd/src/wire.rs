//! Converts orders to protobuf and back.

use crate::operator::{MemberChange, OperatorId, PlannedStep, StepCommand};
use prost::Message;
use rangekv_proto::internal as pb;
use rangekv_proto::internal::admin_command::{
    ChangeKind, ChangeReplicas, Kind, Merge, Split, TransferLeader,
};
use rangekv_proto::internal::placement_command::AllocateIds;
use rangekv_proto::{
    Epoch, RangeId, Replica, ReplicaId, ReplicaRole, Request, RequestBody, RequestStreamTag,
    StoreId, TraceMark,
};

impl From<&StepCommand> for pb::Order {
    fn from(order: &StepCommand) -> Self {
        use pb::order::Step as Wire;
        let step = match &order.step {
            PlannedStep::TransferLeader(to) => Wire::TransferLeader(to.0),
            PlannedStep::Change(changes) => Wire::ChangeReplicas(order.change_replicas(changes)),
            PlannedStep::LeaveJoint => Wire::ChangeReplicas(order.change_replicas(&[])),
            PlannedStep::Split(key) => Wire::Split(Split {
                key: key.clone(),
                ..Split::default()
            }),
            PlannedStep::Merge(right, epoch) => Wire::Merge(merge_to_wire(*right, *epoch)),
        };
        pb::Order {
            range: order.range.0,
            conf_version: order.epoch.conf_version,
            version: order.epoch.version,
            reason: order.reason.clone(),
            operator: order.operator.0,
            is_manual: order.is_manual,
            step: Some(step),
        }
    }
}

impl TryFrom<&pb::Order> for StepCommand {
    type Error = &'static str;

    fn try_from(order: &pb::Order) -> Result<Self, Self::Error> {
        use pb::order::Step as Wire;
        let unknown = "an order that this version doesn't know";
        let step = match order.step.as_ref().ok_or(unknown)? {
            Wire::TransferLeader(to) => PlannedStep::TransferLeader(StoreId(*to)),
            Wire::ChangeReplicas(change) if change.leave_joint => PlannedStep::LeaveJoint,
            Wire::ChangeReplicas(change) => {
                PlannedStep::Change(change.changes.iter().map(change_from_wire).collect())
            }
            Wire::Split(split) => PlannedStep::Split(split.key.clone()),
            Wire::Merge(merge) => {
                let epoch = Epoch {
                    conf_version: merge.source_conf_version,
                    version: merge.source_version,
                };
                PlannedStep::Merge(RangeId(merge.source), epoch)
            }
        };
        Ok(StepCommand {
            operator: OperatorId(order.operator),
            range: RangeId(order.range),
            epoch: Epoch {
                conf_version: order.conf_version,
                version: order.version,
            },
            step,
            reason: order.reason.clone(),
            is_manual: order.is_manual,
        })
    }
}

fn merge_to_wire(right: RangeId, epoch: Epoch) -> Merge {
    Merge {
        source: right.0,
        source_conf_version: epoch.conf_version,
        source_version: epoch.version,
    }
}

fn change_to_wire(change: &MemberChange) -> pb::admin_command::Change {
    let (kind, replica, store) = match change {
        MemberChange::AddLearner(store) => (ChangeKind::AddLearner, ReplicaId(0), *store),
        MemberChange::Promote(r) => (ChangeKind::Promote, r.id, r.store),
        MemberChange::Demote(r) => (ChangeKind::Demote, r.id, r.store),
        MemberChange::RemoveLearner(r) => (ChangeKind::RemoveLearner, r.id, r.store),
    };
    pb::admin_command::Change {
        kind: kind as i32,
        replica: replica.0,
        store: store.0,
    }
}

fn change_from_wire(change: &pb::admin_command::Change) -> MemberChange {
    let replica = |role| Replica {
        id: ReplicaId(change.replica),
        store: StoreId(change.store),
        role,
    };
    match change.kind() {
        ChangeKind::AddLearner => MemberChange::AddLearner(StoreId(change.store)),
        ChangeKind::Promote => MemberChange::Promote(replica(ReplicaRole::Learner)),
        ChangeKind::Demote => MemberChange::Demote(replica(ReplicaRole::Voter)),
        ChangeKind::RemoveLearner => MemberChange::RemoveLearner(replica(ReplicaRole::Learner)),
    }
}

impl StepCommand {
    /// The command to range 1 for the ids that the order needs on a range with `replicas` replicas; `None` = it needs
    /// none.
    pub fn ids_needed(&self, replicas: usize) -> Option<AllocateIds> {
        let count = match &self.step {
            PlannedStep::TransferLeader(_) | PlannedStep::LeaveJoint | PlannedStep::Merge(..) => 0,
            PlannedStep::Change(changes) => {
                let added = changes
                    .iter()
                    .filter(|c| matches!(c, MemberChange::AddLearner(_)));
                added.count() as u64
            }
            PlannedStep::Split(_) => 1 + replicas as u64,
        };
        (count > 0).then_some(AllocateIds {
            count,
            is_manual_split: self.is_manual && matches!(self.step, PlannedStep::Split(_)),
        })
    }

    /// The request that makes the range's leader carry out the order. The ids that it
    /// [needs](Self::ids_needed) start at `first_id`. A split without a key must be given one
    /// first.
    pub fn request(&self, first_id: u64, replicas: usize) -> Request {
        let kind = match &self.step {
            PlannedStep::TransferLeader(to) => Kind::TransferLeader(TransferLeader { store: to.0 }),
            PlannedStep::Change(changes) => {
                let mut command = self.change_replicas(changes);
                let new = command.changes.iter_mut().filter(|it| it.replica == 0);
                new.zip(first_id..).for_each(|(it, id)| it.replica = id);
                Kind::ChangeReplicas(command)
            }
            PlannedStep::LeaveJoint => Kind::ChangeReplicas(self.change_replicas(&[])),
            PlannedStep::Split(key) => Kind::Split(Split {
                key: key.clone(),
                new_range: first_id,
                new_replicas: (first_id + 1..).take(replicas).collect(),
            }),
            PlannedStep::Merge(right, epoch) => Kind::Merge(merge_to_wire(*right, *epoch)),
        };
        let command = pb::AdminCommand { kind: Some(kind) };
        Request {
            range: self.range,
            version: self.epoch.version,
            term: 0,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body: RequestBody::Admin(command.encode_to_vec().into()),
        }
    }

    fn change_replicas(&self, changes: &[MemberChange]) -> ChangeReplicas {
        ChangeReplicas {
            conf_version: self.epoch.conf_version,
            changes: changes.iter().map(change_to_wire).collect(),
            leave_joint: self.step == PlannedStep::LeaveJoint,
        }
    }
}
