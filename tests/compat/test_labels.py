"""Metrics, audit lines and errors keep their names for messages when a class is renamed."""

from types import SimpleNamespace

from coterie.nodes.access.audit import Audit
from coterie.nodes.monitoring.counters import Counters
from coterie.protocols.plugin import Command, Internal, Operation, Request, Result
from coterie.protocols.raft.snapshotting import digests
from coterie.protocols.records import COMMANDS, Entry
from coterie.protocols.registry import builtin

LABELS = {
    "session": """
        Locate Located OpenSession SessionOpened KeepAlive KeptAlive EndSession SessionEnded
        ExpireSession EmptySession Pulse Pulsed ListSessions SessionList Describe Described
        WatchLeaders - ListClients ClientList ReserveRoom RoomReserved -
    """,
    "lock": """
        Acquire Granted Queued Release Released - Inspect ListLocks LockStates Graph GraphEdges
        OpenLock BeginTransaction Begun AcquireAll GrantedAll - Commit Abort Ended Upgrade
        Downgrade Converted - Withdraw ForceRelease ForceReleased - Watch LockEvents
        SetDetection BreakDeadlock SetLockTimeout LockTimeoutSet ReleaseTimed ExpireLock
    """,
    "coordination": """
        Waiting - - Leave Left TakePermit Permitted GivePermits Given InspectSemaphore
        SemaphoreState SetEvent ClearEvent WaitEvent InspectEvent EventState WaitBarrier Passed
        BreakBarrier ResetBarrier InspectBarrier BarrierState WaitCondition NotifyCondition
        Notified InspectCondition ConditionState Campaign Elected Resign InspectElection
        ElectionState CheckFence FencePassed GoOn
        DeleteFence DeleteFences FencesDeleted
    """,
    "placement": """
        AddMember RemoveMember Changed HandOver HandingOver ListMembers MemberList DescribeRing
        Ring Found Place Report - ReadState StatePiece FinishUpgrade ReportBackup SetPlugin
        - RecordLabels RecordDead - - ReadLog LogPiece TakeCut Cut - - - -
    """,
    "queue": """
        Declare Configure Declared Put Stored Settle Settled Attend Attended - Await Awaited -
        Purge DeleteQueue Redrive Counted Peek Peeked Look Looked Lease Leased Expire Recall
        Stepped SettleOwn ParkConsumers - Seal Compact - MarkUnreadable ListLostBodies LostBodies
        GiveUpBodies Started Take Taken SettleNamed Discard CountCauses CauseCounts
        GetActivity Activity ReportBusy EndDelays
        StoredRange RecordLeases RecordedLeases WatchQueues Offers Offered DropDeadLetters
        FindMessages FoundMessages ResolveByCause DeclareSettings ConfigureSettings
        CancelMessages RescheduleMessages PutSchedule Scheduled DeleteSchedule ListSchedules
        ScheduleList RunSchedule Retry PeekMatches ListGroups GroupList ClaimCancelled
        OpenBatch BatchOpened GetBatch FoundBatch
    """,
    "mesi": """
        Read Entry ReadMany Entries Set Add Cas Delete Take Increment Touch Clear Written Taken
        Incremented Cleared Size Sized ListKeys KeyList Attend Attended - - - - - Inspect
        Inspected Expire Stepped Resolve Saved Report Reported Get GetMany WriteBack Owned
        Configure GetSettings Settings Reserve Reserved ListCaches CacheList RecordFailover
        PrepareSettings DecideSettings - - - GetTtl Ttl RenewLeases LeasesRenewed - - - -
        - DeleteSettings DropSettings ListHolders VolatileRoom Evict
        SetMany DeleteMany WrittenMany
        Count Counted CheckCount
        MarkUsed
        WatchKey WatchedKey - CheckWatches WatchesChecked
    """,
    "_topic": "Publish Published UpdateFeed FeedState -",
    "_users": """
        AddUser GrantRules RemoveUser Revision ListUsers UserList AppliedRevision UpdateUser
    """,
}
"""In order of wire codes. Notifications and peer messages (-) appear in no output."""


def labelled(*roles):
    """Yield (plugin, message, label) for each type with one of the roles."""
    for plugin in builtin():
        for kind, label in zip(plugin.messages, LABELS[plugin.name].split(), strict=True):
            if issubclass(kind, roles):
                yield plugin.name, kind(*[0] * len(kind.__struct_fields__)), label


def test_metrics_count_results_under_their_released_labels():
    for plugin, result, label in labelled(Result):
        counters = Counters()
        counters.record_responses([(Request(plugin, 1, 0, 0, 0, 0, [1], []), [result])], 0.0)
        assert counters.status()["answers"][plugin]["results"] == {label: 1}


def test_audit_lines_name_operations_by_their_released_labels():
    lines = []
    audit = Audit(lambda _, fields: lines.append(fields))
    for _, operation, label in labelled(Operation):
        audit.admin_action("admin", "", 0, operation, Result())
        assert lines.pop()["action"] == label


def test_a_divergence_report_names_commands_by_their_released_labels():
    for plugin, operation, label in labelled(Operation, Internal):
        commands = [Command(plugin, 1, 0, 0, 0, [1], [operation])]
        codec = SimpleNamespace(decode=lambda _, commands=commands: commands)
        group = SimpleNamespace(replica=SimpleNamespace(codec=codec))
        text = digests._describe(group, Entry(1, 1, 0, COMMANDS, b""))
        assert text.endswith(f" 1 {plugin} {label}")
