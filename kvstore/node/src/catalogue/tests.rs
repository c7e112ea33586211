//! Tests of the catalogue, with a log in memory that loses unsynced data in a power cut, and with the real one.

use std::fs;

use kvkeep_core::catalogue::{DEFAULT_TENANT, RegisteredNamespace};
use kvkeep_core::{
    Group as LayoutGroup, Handle, KvLayout, NamespaceId, Rule, SizeRule, TenantId, TenantQuota, Topology,
    WeightsVersion,
};
use kvkeep_raft::format::{StateArea, state_key};
use kvkeep_raft::{Journal, Keyspace, MemLog, NodeId, StateMachine as _, StoreFault, WriteOp};
use proptest::prelude::*;

use super::*;
use kvkeep_store::clock::Clock;

const DEFAULT: TenantId = TenantId(0);

fn layout() -> KvLayout {
    KvLayout {
        model: "m".into(),
        dtype: "bf16".into(),
        memory_layout: "l".into(),
        hash_algorithm: "sha256".into(),
        hash_seed: String::new(),
        tokens_per_block: 16,
        topology: Topology { canonical: false, tp: 1, pp: 1, cp: 1 },
        groups: vec![LayoutGroup {
            rule: Rule::All,
            tokens_per_part: 16,
            ranks: 1,
            replicated: false,
            size: SizeRule::Exact(4096),
        }],
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    }
}

fn registration(tenant: TenantId, name: &str, digest: &str) -> CatalogueCommand {
    CatalogueCommand::RegisterNamespace {
        short_digests: false,
        tenant,
        name: name.into(),
        layout: layout(),
        weights_id: digest.into(),
    }
}

fn registered(outcome: CatalogueOutcome) -> RegisteredNamespace {
    match outcome {
        CatalogueOutcome::Registered(r) => r,
        other => panic!("{other:?}"),
    }
}

/// The catalogue of a node, with everything below it.
struct Life {
    consensus: Consensus,
    registry: Registry,
    views: Arc<Views>,
}

impl Life {
    fn over(log: &Arc<MemLog>, data_dir: &Path) -> Result<Self> {
        let log = Arc::clone(log);
        Self::on(Consensus::over(log, Consensus::folder(data_dir), Arc::new(Clock::unix_ms), None)?, data_dir)
    }

    fn real(data_dir: &Path) -> Result<Self> {
        refuse_orphans(data_dir)?;
        Self::on(Consensus::open(data_dir, Arc::new(Clock::unix_ms), None)?, data_dir)
    }

    fn on(consensus: Consensus, data_dir: &Path) -> Result<Self> {
        let views = Arc::new(Views::default());
        let registry = Registry::open(&consensus, data_dir, Arc::clone(&views))?;
        Ok(Self { consensus, registry, views })
    }

    fn state(&self) -> FirstState {
        first_state(&self.registry.shared.catalogue.read())
    }

    fn copy(&self) -> Catalogue {
        self.registry.shared.catalogue.read().clone()
    }

    /// Proposes a command without checking first whether it changes anything. So every command is in the log.
    fn log(&self, command: &CatalogueCommand) -> Result<CatalogueOutcome> {
        self.registry.group.propose_blocking::<Result<CatalogueOutcome>>(encode_command(command)).unwrap()
    }

    fn views_agree(&self) {
        let namespaces: Vec<_> = self.copy().namespaces().cloned().collect();
        assert_eq!(self.views.all().iter().map(|n| (**n).clone()).collect::<Vec<_>>(), namespaces);
        assert_eq!(*self.registry.quotas().borrow(), self.copy().parts().quotas);
    }
}

/// The stored bytes must not change with a new version of a library.
#[test]
fn keys_values_and_commands_are_these_bytes() {
    let mut c = Catalogue::new(DigestKey::from_bytes([7; 16]));
    let next = c.next_namespace().to_le_bytes();
    assert_eq!(
        first_state(&c),
        [(b"h".to_vec(), [&[1], &[7; 16][..], &next].concat()), (b"t\0\0\0\0".to_vec(), b"\x01default".to_vec())]
    );
    let r = registered(c.apply(registration(DEFAULT, "n", "w")).unwrap());
    let (key, value) = first_state(&c).remove(1);
    assert_eq!(key, [b"n", &r.handle.namespace.0.to_be_bytes()[..]].concat());
    let json = r#"{"id":ID,"tenant":0,"tenant_name":"default","name":"n","layout":LAYOUT,"fingerprint":FINGERPRINT,"weights_version":1,"weights_id":"w"}"#;
    let namespace = c.namespace(r.handle.namespace).unwrap();
    let layout = r#"{"model":"m","dtype":"bf16","memory_layout":"l","hash_algorithm":"sha256","hash_seed":"","tokens_per_block":16,"topology":{"canonical":false,"tp":1,"pp":1,"cp":1},"groups":[{"rule":"all","tokens_per_part":16,"ranks":1,"replicated":false,"size":{"exact":4096}}],"prefill_us_per_token":0,"prefill_doubles_at_tokens":0}"#;
    let json = json
        .replace("ID", &r.handle.namespace.0.to_string())
        .replace("LAYOUT", layout)
        .replace("FINGERPRINT", &serde_json::to_string(&namespace.fingerprint).unwrap());
    assert_eq!(value[0], 1);
    assert_eq!(std::str::from_utf8(&value[1..]).unwrap(), json);
    let commands = [
        (CatalogueCommand::EnsureTenant { name: "a".into() }, r#"{"ensure_tenant":{"name":"a"}}"#.to_owned()),
        (
            CatalogueCommand::UpdateWeights {
                tenant: TenantId(3),
                from: Handle { namespace: NamespaceId(9), weights_version: WeightsVersion(2) },
                weights_id: "w".into(),
            },
            r#"{"update_weights":{"tenant":3,"from":{"namespace":9,"weights_version":2},"weights_id":"w"}}"#.to_owned(),
        ),
        (
            CatalogueCommand::RemoveNamespace { tenant: TenantId(3), namespace: NamespaceId(9) },
            r#"{"remove_namespace":{"tenant":3,"namespace":9}}"#.to_owned(),
        ),
        (
            CatalogueCommand::SetQuota(TenantQuota { tenant: TenantId(3), bytes: [Some(1 << 30), None] }),
            r#"{"set_quota":{"tenant":3,"bytes":[1073741824,null]}}"#.to_owned(),
        ),
        (
            registration(DEFAULT, "n", "w"),
            r#"{"register_namespace":{"tenant":0,"name":"n","layout":LAYOUT,"weights_id":"w"}}"#
                .replace("LAYOUT", layout),
        ),
    ];
    for (command, json) in commands {
        assert_eq!(encode_command(&command), [&[1], json.as_bytes()].concat());
    }
}

#[test]
fn a_store_keeps_its_secret_and_everything_that_was_registered() {
    let dir = tempfile::tempdir().unwrap();
    let life = Life::real(dir.path()).unwrap();
    life.registry.apply_blocking(&CatalogueCommand::EnsureTenant { name: "b".into() }).unwrap();
    let one = registered(life.registry.apply_blocking(&registration(TenantId(1), "n", "w1")).unwrap());
    let advance = CatalogueCommand::UpdateWeights { tenant: TenantId(1), from: one.handle, weights_id: "w2".into() };
    let two = life.registry.apply_blocking(&advance).unwrap();
    assert_eq!(two, CatalogueOutcome::Advanced(Handle { weights_version: WeightsVersion(2), ..one.handle }));
    life.views_agree();
    let state = life.state();
    life.consensus.stop().unwrap();
    drop(life);
    let life = Life::real(dir.path()).unwrap();
    assert_eq!(life.state(), state);
    life.views_agree();
    assert!(!dir.path().join("catalogue").exists(), "the old file is not written any more");
    let other = tempfile::tempdir().unwrap();
    let other = Life::real(other.path()).unwrap();
    assert_ne!(other.registry.digest_key().to_bytes(), life.registry.digest_key().to_bytes());
}

/// A copy of the catalogue that misses changes must not take blocks of newer weights for useless ones.
#[test]
fn only_weights_that_were_replaced_or_removed_are_old() {
    let dir = tempfile::tempdir().unwrap();
    let life = Life::over(&Arc::new(MemLog::new()), dir.path()).unwrap();
    let first = registered(life.registry.apply_blocking(&registration(DEFAULT, "n", "w1")).unwrap()).handle;
    let advance = CatalogueCommand::UpdateWeights { tenant: DEFAULT, from: first, weights_id: "w2".into() };
    life.registry.apply_blocking(&advance).unwrap();
    let ages = || [1, 2, 3].map(|n| life.views.weights_age(Handle { weights_version: WeightsVersion(n), ..first }));
    assert_eq!(ages(), [WeightsAge::Old, WeightsAge::Current, WeightsAge::Ahead]);
    let remove = CatalogueCommand::RemoveNamespace { tenant: DEFAULT, namespace: first.namespace };
    life.registry.apply_blocking(&remove).unwrap();
    assert_eq!(ages(), [WeightsAge::Old; 3]);
}

/// If all nodes of a cluster were stopped and each waited for the others, none would ever start.
#[test]
fn a_node_without_a_majority_opens_with_its_last_catalogue() {
    let (log, dir) = (Arc::new(MemLog::new()), tempfile::tempdir().unwrap());
    let mut before = Catalogue::new(DigestKey::from_bytes([7; 16]));
    let known = registered(before.apply(registration(DEFAULT, "n", "w")).unwrap()).handle;
    let members = [NodeId::ALONE, NodeId::new(2).unwrap()];
    let journal = Journal::open(log.clone(), NodeId::ALONE).unwrap();
    journal.create(GROUP, &members, &first_state(&before)).unwrap();
    drop(journal);
    let life = Life::over(&log, dir.path()).unwrap();
    assert_eq!(life.views.weights_age(known), WeightsAge::Current);
    let existing = life.registry.apply_blocking(&registration(DEFAULT, "n", "w")).unwrap();
    assert_eq!(registered(existing).handle, known);
    let error = life.registry.apply_blocking(&registration(DEFAULT, "m", "w")).unwrap_err();
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Unavailable, true), "{error}");
}

/// Thousands of engines may register the same namespace. This writes nothing to the log, and neither does a command that the
/// rules refuse.
#[test]
fn what_changes_nothing_is_not_logged() {
    let dir = tempfile::tempdir().unwrap();
    let life = Life::over(&Arc::new(MemLog::new()), dir.path()).unwrap();
    let first = registered(life.registry.apply_blocking(&registration(DEFAULT, "n", "w1")).unwrap());
    assert!(first.created);
    let other_layout = CatalogueCommand::RegisterNamespace {
        short_digests: false,
        tenant: DEFAULT,
        name: "n".into(),
        layout: KvLayout { dtype: "fp8".into(), ..layout() },
        weights_id: "w1".into(),
    };
    // The next turn writes what was applied. A reply can arrive before this turn has ended, so wait for it.
    life.registry.apply_blocking(&CatalogueCommand::EnsureTenant { name: "b".into() }).unwrap();
    life.registry.group.barrier_blocking().unwrap();
    let before = life.registry.group.applied();
    for _ in 0..100 {
        let again = registered(life.registry.apply_blocking(&registration(DEFAULT, "n", "w1")).unwrap());
        assert_eq!(again, RegisteredNamespace { created: false, ..first });
        let late = registered(life.registry.apply_blocking(&registration(DEFAULT, "n", "w2")).unwrap());
        assert!(!late.weights_current);
        let e = life.registry.apply_blocking(&other_layout).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::LayoutMismatch);
        life.registry.apply_blocking(&CatalogueCommand::EnsureTenant { name: DEFAULT_TENANT.into() }).unwrap();
    }
    assert_eq!(life.registry.group.applied(), before);
}

/// Several callers register the same name at once. One of them creates it, and each finds it in the views after its reply.
#[test]
fn callers_at_the_same_time_get_one_namespace() {
    let dir = tempfile::tempdir().unwrap();
    let life = Arc::new(Life::over(&Arc::new(MemLog::new()), dir.path()).unwrap());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap();
    let created = runtime.block_on(async {
        let calls: Vec<_> = (0..64u32)
            .map(|n| {
                let life = Arc::clone(&life);
                tokio::spawn(async move {
                    let name = format!("n{}", n % 4);
                    let r = registered(life.registry.apply(registration(DEFAULT, &name, "w")).await.unwrap());
                    assert_eq!(life.views.get(DEFAULT, r.handle.namespace).unwrap().name, name);
                    r.created
                })
            })
            .collect();
        let mut created = 0;
        for call in calls {
            created += usize::from(call.await.unwrap());
        }
        created
    });
    assert_eq!((created, life.views.all().len()), (4, 4));
}

fn small_catalogue() -> Catalogue {
    let mut c = Catalogue::new(DigestKey::from_bytes([3; 16]));
    c.apply(CatalogueCommand::EnsureTenant { name: "b".into() }).unwrap();
    c.apply(registration(DEFAULT, "n", "w1")).unwrap();
    let r = registered(c.apply(registration(TenantId(1), "n", "w1")).unwrap());
    c.apply(CatalogueCommand::UpdateWeights { tenant: TenantId(1), from: r.handle, weights_id: "w2".into() }).unwrap();
    c.apply(CatalogueCommand::SetQuota(TenantQuota { tenant: TenantId(1), bytes: [None, Some(1 << 30)] })).unwrap();
    c
}

/// Blocks exist, but no catalogue. Nothing may be created in the folder, so that an operator can restore a backup there.
#[test]
fn blocks_without_a_catalogue_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("nvme")).unwrap();
    let refused = |e: Error| {
        assert_eq!(e.kind(), ErrorKind::Corrupt);
        assert!(e.to_string().contains("restore the folder `raft`"), "{e}");
        assert!(e.to_string().contains(&dir.path().display().to_string()), "{e}");
    };
    refused(Life::real(dir.path()).err().unwrap());
    assert!(!Consensus::folder(dir.path()).exists());
    // A log without the group is not a catalogue either.
    refused(Life::over(&Arc::new(MemLog::new()), dir.path()).err().unwrap());
}

#[test]
fn damage_of_the_state_is_refused_and_names_the_folder() {
    let good = registration(DEFAULT, "n", "w");
    let keys = [&b"h"[..], b"t\0\0\0\0"];
    let spoils: [fn(Vec<u8>) -> WriteOp; 2] = [
        |key| WriteOp::Delete(Keyspace::State, key),
        |key| WriteOp::Put(Keyspace::State, key, b"not a value of any version".to_vec()),
    ];
    for key in keys {
        for spoil in spoils {
            let dir = tempfile::tempdir().unwrap();
            let log = Arc::new(MemLog::new());
            let life = Life::over(&log, dir.path()).unwrap();
            life.registry.apply_blocking(&good).unwrap();
            life.consensus.stop().unwrap();
            drop(life);
            log.tamper(spoil(state_key(GROUP, StateArea::First, key)));
            let e = Life::over(&log, dir.path()).err().unwrap();
            assert_eq!(e.kind(), ErrorKind::Corrupt);
            assert!(e.to_string().contains(&Consensus::folder(dir.path()).display().to_string()), "{e}");
        }
    }
}

#[test]
fn values_that_are_not_understood_are_refused() {
    type Spoil = fn(&mut Vec<u8>, &mut Vec<u8>);
    let state = first_state(&small_catalogue());
    let load = |state: &FirstState| {
        let mut machine = CatalogueMachine::new(Arc::new(SharedCatalogue::new(Arc::default())));
        machine.clear();
        state.iter().try_for_each(|(key, value)| machine.load(key, value))?;
        machine.loaded()
    };
    load(&state).unwrap();
    for at in 0..state.len() {
        let mut bad = state.clone();
        bad.remove(at);
        // No other value refers to a namespace or a quota, so the state is valid without it. Tenants have namespaces here.
        assert_eq!(load(&bad).is_ok(), matches!(state[at].0[0], b'n' | b'q'), "{at}");
        let spoils: [Spoil; 5] = [
            |_, value| value[0] = 4,
            |_, value| value.clear(),
            |_, value| value[1] = 0xff,
            |key, _| key[0] = b'x',
            |key, _| key.push(0),
        ];
        for (n, spoil) in spoils.into_iter().enumerate() {
            let mut bad = state.clone();
            let (key, value) = &mut bad[at];
            spoil(key, value);
            // Any bytes are a valid secret.
            assert!(load(&bad).is_err() || (bad[at].0 == b"h" && n == 2), "{at} {n}");
        }
    }
}

/// A command of a later version stops the group, but the node still serves the known namespaces.
#[test]
fn a_command_that_is_not_understood_ends_the_changes_and_no_read() {
    for bad in [&b"\x02{}"[..], b"\x01{}", b"", b"\x01{\"ensure_tenant\":{\"name\":\"a\",\"quota\":1}}"] {
        let dir = tempfile::tempdir().unwrap();
        let life = Life::over(&Arc::new(MemLog::new()), dir.path()).unwrap();
        let known = registration(DEFAULT, "n", "w");
        life.registry.apply_blocking(&known).unwrap();
        assert!(life.registry.failure().is_none());
        assert!(life.registry.group.propose_blocking::<Result<CatalogueOutcome>>(bad.to_vec()).is_err());
        assert_eq!(
            life.registry.apply_blocking(&registration(DEFAULT, "m", "w")).unwrap_err().kind(),
            ErrorKind::Corrupt
        );
        assert_eq!(life.registry.failure().unwrap().kind(), ErrorKind::Corrupt);
        assert!(!registered(life.registry.apply_blocking(&known).unwrap()).created);
        life.views_agree();
    }
}

/// The disk fails. No reply and no view has data that was not synced. All other data is still served, also after a restart.
#[test]
fn a_failed_sync_ends_the_changes_and_no_read() {
    let dir = tempfile::tempdir().unwrap();
    let log = Arc::new(MemLog::new());
    let life = Life::over(&log, dir.path()).unwrap();
    let known = registration(DEFAULT, "n", "w");
    life.registry.apply_blocking(&known).unwrap();
    let state = life.state();
    log.fail_next(StoreFault::Sync);
    let e = life.registry.apply_blocking(&registration(DEFAULT, "m", "w")).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Late, "it may be in the log or not: {e}");
    assert_eq!(life.registry.apply_blocking(&registration(DEFAULT, "m", "w")).unwrap_err().kind(), ErrorKind::Io);
    assert_eq!(life.registry.failure().unwrap().kind(), ErrorKind::Io);
    assert!(!registered(life.registry.apply_blocking(&known).unwrap()).created);
    assert_eq!(life.state(), state);
    life.views_agree();
    assert!(life.consensus.stop().is_err());
    drop(life);
    log.cut(0);
    let life = Life::over(&log, dir.path()).unwrap();
    assert_eq!(life.state(), state);
    life.registry.apply_blocking(&registration(DEFAULT, "m", "w")).unwrap();
}

#[derive(Clone, Debug)]
enum Step {
    Tenant(u8),
    Register {
        tenant: u32,
        name: u8,
        layout: u8,
        digest: u8,
    },
    Advance {
        tenant: u32,
        namespace: u32,
        weights_version: u32,
        digest: u8,
    },
    Remove {
        tenant: u32,
        namespace: u32,
    },
    /// Sizes in MiB. 0: no quota.
    Quota {
        tenant: u32,
        sizes: [u64; 2],
    },
    /// A clean stop and a start.
    Restart,
    /// A power cut that keeps this many of the unsynced batches.
    Cut(usize),
}

fn steps() -> impl Strategy<Value = Vec<(Step, bool)>> {
    let step = prop_oneof![
        3 => (0..5u8).prop_map(Step::Tenant),
        8 => (0..4u32, 0..4u8, 0..3u8, 0..4u8)
            .prop_map(|(tenant, name, layout, digest)| Step::Register { tenant, name, layout, digest }),
        8 => (0..4u32, 0..4u32, 0..4u32, 0..4u8)
            .prop_map(|(tenant, namespace, weights_version, digest)| Step::Advance { tenant, namespace, weights_version, digest }),
        4 => (0..4u32, 0..4u32).prop_map(|(tenant, namespace)| Step::Remove { tenant, namespace }),
        4 => (0..4u32, 0..3u64, 0..3u64).prop_map(|(tenant, a, b)| Step::Quota { tenant, sizes: [a, b] }),
        1 => Just(Step::Restart),
        2 => (0..4usize).prop_map(Step::Cut),
    ];
    prop::collection::vec((step, any::<bool>()), 1..60)
}

/// Digest 0 and name 0 are empty, and layout 2 is not valid. So these commands are refused.
fn command(step: &Step, first_namespace: u32) -> Option<CatalogueCommand> {
    let text = |of: char, n: u8| if n == 0 { String::new() } else { format!("{of}{n}") };
    Some(match *step {
        Step::Tenant(n) => CatalogueCommand::EnsureTenant { name: text('t', n) },
        Step::Register { tenant, name, layout: kind, digest } => {
            let mut layout = layout();
            match kind {
                1 => layout.dtype = "fp8".into(),
                2 => layout.groups.clear(),
                _ => {}
            }
            CatalogueCommand::RegisterNamespace {
                short_digests: false,
                tenant: TenantId(tenant),
                name: text('n', name),
                layout,
                weights_id: text('w', digest),
            }
        }
        Step::Advance { tenant, namespace, weights_version, digest } => CatalogueCommand::UpdateWeights {
            tenant: TenantId(tenant),
            from: Handle {
                namespace: NamespaceId(first_namespace + namespace),
                weights_version: WeightsVersion(weights_version),
            },
            weights_id: text('w', digest),
        },
        Step::Remove { tenant, namespace } => CatalogueCommand::RemoveNamespace {
            tenant: TenantId(tenant),
            namespace: NamespaceId(first_namespace + namespace),
        },
        Step::Quota { tenant, sizes } => CatalogueCommand::SetQuota(TenantQuota {
            tenant: TenantId(tenant),
            bytes: sizes.map(|size| (size > 0).then_some(size << 20)),
        }),
        Step::Restart | Step::Cut(_) => return None,
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// Every reply is that of the model. After every restart, which may replay commands, the state is that of the model, too.
    #[test]
    fn it_is_what_a_catalogue_without_a_log_would_be(steps in steps()) {
        let dir = tempfile::tempdir().unwrap();
        let log = Arc::new(MemLog::new());
        let mut life = Life::over(&log, dir.path()).unwrap();
        let mut model = life.copy();
        let first_namespace = model.next_namespace();
        for (step, logged) in steps {
            match (command(&step, first_namespace), step) {
                (Some(command), _) => {
                    let answer = if logged { life.log(&command) } else { life.registry.apply_blocking(&command) };
                    prop_assert_eq!(answer, model.apply(command));
                }
                (None, Step::Cut(kept)) => {
                    drop(life);
                    log.cut(kept);
                    life = Life::over(&log, dir.path()).unwrap();
                }
                (None, _) => {
                    life.consensus.stop().unwrap();
                    drop(life);
                    life = Life::over(&log, dir.path()).unwrap();
                }
            }
            prop_assert_eq!(life.state(), first_state(&model));
            life.views_agree();
        }
    }
}

/// The test above relies on this: a power cut removes the last writes of the state machine, and the log restores them.
#[test]
fn a_cut_leaves_something_to_replay() {
    let dir = tempfile::tempdir().unwrap();
    let log = Arc::new(MemLog::new());
    let life = Life::over(&log, dir.path()).unwrap();
    life.registry.apply_blocking(&registration(DEFAULT, "n", "w")).unwrap();
    let state = life.state();
    drop(life);
    assert!(log.unsynced() > 0);
    log.cut(0);
    assert_eq!(Life::over(&log, dir.path()).unwrap().state(), state);
}

#[test]
fn a_catalogue_of_a_newer_release_is_not_called_corrupt() {
    let (dir, log) = (tempfile::tempdir().unwrap(), Arc::new(MemLog::new()));
    let mut state = first_state(&small_catalogue());
    state[0].1[0] = 99;
    let alone = kvkeep_raft::NodeId::ALONE;
    kvkeep_raft::Journal::open(log.clone(), alone).unwrap().create(GROUP, &[alone], &state).unwrap();
    let e = Life::over(&log, dir.path()).err().unwrap();
    assert_eq!(e.kind(), ErrorKind::Config);
    assert!(e.to_string().contains("format=catalogue value, version=99"), "{e}");
}
