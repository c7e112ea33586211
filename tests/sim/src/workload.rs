//! Clients that change sessions through any node, and failures of nodes, links and disks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_archive::Urgency;
use kvkeep_cluster::sessions::SessionLog as _;
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::session::{Declared, SessionCommand, SessionCut, SessionId, SessionName, SessionOutcome};
use kvkeep_core::{Durability, ErrorKind, MemberId, Result, TenantId};
use kvkeep_lifecycle::{Intent, Needed};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::disk::{HANDLE, digest, number};
use crate::history::{Answer, Call, History};
use crate::kubernetes::WEEK_MS;
use crate::network::{Cluster, Links};
use crate::node::SimNode;
use crate::ports::{SimMachine as _, unknown};
use crate::promises::COPIES;
use crate::store::StoreFaults;

/// Number of different blocks. Sessions share them.
const BLOCKS: u64 = 14;
/// A session gets no more blocks.
const MAX_LENGTH: usize = 10;
/// A client waits for this long.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(15);

/// The state that all clients use.
pub struct Clients {
    cluster: Arc<Cluster>,
    /// All calls for the sessions `s...`. Those for forks (`f...`) are not recorded.
    pub history: Mutex<History>,
    /// The clients end.
    pub stop: AtomicBool,
    last_text: AtomicU64,
}

/// Returns the full name of a session.
pub fn name(id: &str) -> SessionName {
    SessionName { namespace: HANDLE.namespace, id: SessionId::new(id).expect("a valid session id") }
}

impl Clients {
    /// Clients of this cluster.
    pub fn new(cluster: Arc<Cluster>) -> Arc<Self> {
        let (history, stop, last_text) = Default::default();
        Arc::new(Self { cluster, history, stop, last_text })
    }

    /// One client, until the end.
    pub async fn run(self: Arc<Self>) {
        let world = &self.cluster.world;
        // An append without an answer. It is sent again later.
        let mut again: Option<(String, Call)> = None;
        while !self.stop.load(Ordering::Relaxed) {
            // With an archive, sessions must be idle for a moment, and their names are blocked for a while after a deletion.
            let has_archive = self.cluster.archive.is_some();
            world.sleep(world.random_ms(0, if has_archive { 600 } else { 300 })).await;
            self.any_node().inspect(|node| node.peers.look_up());
            let id = match if has_archive && world.chance(85) {
                (world.now().as_secs() / 2 * 2 + world.random(2)) % 6
            } else {
                world.random(6)
            } {
                n @ 0..4 => format!("s{n}"),
                n => format!("f{n}"),
            };
            let call = match world.random(100) {
                0..8 => Call::Open,
                8..14 if has_archive && world.chance(50) => continue,
                8..14 => Call::Delete,
                14..24 => {
                    self.fork(&id).await;
                    continue;
                }
                24..34 if again.is_some() => {
                    let Some((id, call)) = again.take() else { continue };
                    self.call(&id, call).await;
                    continue;
                }
                _ => Call::Read,
            };
            let Some(Answer::Blocks(blocks)) = self.call(&id, call).await else { continue };
            let Some(blocks) = blocks else {
                self.call(&id, Call::Open).await;
                continue;
            };
            let call = match world.random(100) {
                0..20 => continue,
                20..35 => Call::Truncate(world.random(blocks.len() as u64 + 1)),
                _ if blocks.len() >= MAX_LENGTH => Call::Truncate(0),
                _ => {
                    let first = world.random(BLOCKS);
                    let new =
                        (0..=world.random(3)).map(|n| (first + n) % BLOCKS).filter(|n| !blocks.contains(n)).collect();
                    Call::Append(blocks.len() as u64, new)
                }
            };
            if matches!(&call, Call::Append(_, new) if new.is_empty()) {
                continue;
            }
            if self.call(&id, call.clone()).await.is_none() && matches!(call, Call::Append(..)) {
                again = Some((id, call));
            }
        }
    }

    /// Reads the archive as a rebuilt cluster would, which must find the newest uploaded state of each session. Clients notice an
    /// older one only if their session leaves at that moment.
    pub async fn watch_archive(self: Arc<Self>, id: &str) {
        while !self.stop.load(Ordering::Relaxed) {
            self.cluster.world.sleep(self.cluster.world.random_ms(100, 600)).await;
            let Some(node) = self.any_node() else { continue };
            let name = name(id);
            let looking = self.on(&node, |node| async move {
                let (lifecycle, _) = node.lifecycle()?;
                let place = lifecycle.ports.place(&name).ok()?;
                let objects = lifecycle.ports.archive.look(place.folder, None, Urgency::Client).await.ok()?.objects;
                let newest = |copy| objects.states(copy).map(|(_, state)| state.order()).max();
                Some(
                    objects
                        .copy_ids(None)
                        .into_iter()
                        .any(|copy| objects.last_state(copy).map(|state| state.order()) < newest(copy)),
                )
            });
            if looking.await == Some(Some(true)) {
                self.cluster
                    .promises
                    .lock()
                    .fail(|| format!("the archived copy of session {id} has gone back to an older state"));
            }
        }
    }

    /// Forks a session, and sometimes deletes it at once.
    async fn fork(&self, id: &str) {
        let world = &self.cluster.world;
        let Some(node) = self.any_node() else { return };
        let (parent, fork) = (name(id).id, name(&format!("f{}", 4 + world.random(2))));
        let blocks = world.chance(30).then_some(1);
        let cut = SessionCut { blocks, tokens: if blocks.is_some() { 0 } else { u64::MAX } };
        let uid = 1 + world.random(u64::MAX - 1);
        self.on(&node, |node| async move { drop(open(&node, fork, uid, Some((parent, cut))).await) }).await;
        if world.chance(if self.cluster.archive.is_some() { 10 } else { 50 }) {
            self.call(id, Call::Delete).await;
        }
    }

    /// A node to which a client can send a call.
    pub fn any_node(&self) -> Option<Arc<SimNode>> {
        let mut nodes: Vec<_> = self.cluster.nodes.lock().values().cloned().collect();
        nodes.retain(|node| node.membership.as_ref().is_none_or(|membership| membership.takes_clients()));
        nodes.retain(|node| node.host.server.as_ref().is_none_or(|server| !server.witness.is_outdated()));
        self.cluster.world.pick(&nodes)
    }

    /// Runs a call on a node. `None`: the node has crashed, or has not answered in time.
    pub async fn on<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: &Arc<SimNode>,
        run: impl FnOnce(Arc<SimNode>) -> F,
    ) -> Option<T> {
        let (answer, reply) = oneshot::channel();
        let running = run(Arc::clone(node));
        self.cluster.world.spawn(Some(node.host.process), async move { drop(answer.send(running.await)) });
        self.cluster.world.timeout(CLIENT_TIMEOUT, reply).await?.ok()
    }

    /// Makes a call through any node. `None`: it is unknown whether it had an effect.
    pub async fn call(&self, id: &str, call: Call) -> Option<Answer> {
        let node = self.any_node()?;
        self.call_through(&node, id, call).await
    }

    /// The same through this node.
    pub async fn call_through(&self, node: &Arc<SimNode>, id: &str, call: Call) -> Option<Answer> {
        let world = &self.cluster.world;
        let is_recorded = id.starts_with('s');
        let number = if is_recorded { self.history.lock().start(id, call.clone()) } else { 0 };
        let text = world.chance(25).then(|| self.last_text.fetch_add(1, Ordering::Relaxed));
        let uid = 1 + world.random(u64::MAX - 1);
        let asked = format!("{call:?}");
        let name = name(id);
        let answer = self.on(node, |node| async move { perform(&node, &name, call, uid, text).await }).await;
        world.log(|| format!("node {} {id} {asked} -> {answer:?}", node.member));
        let answer = match answer? {
            Ok(answer) => answer,
            Err(error) => match error.kind() {
                ErrorKind::Conflict | ErrorKind::UnknownSession | ErrorKind::InvalidArgument => Answer::Refused,
                _ => return None,
            },
        };
        if is_recorded {
            self.history.lock().end(id, number, answer.clone());
        }
        Some(answer)
    }
}

/// Brings back a session if the cluster has an archive, and returns the last departure before that.
async fn bring_back(node: &Arc<SimNode>, name: &SessionName) -> Result<u64> {
    let Some((lifecycle, deadline)) = node.lifecycle() else { return Ok(0) };
    Ok(lifecycle.calls.prepare_open(name, |_| true, deadline).await?.since)
}

async fn open(
    node: &Arc<SimNode>,
    name: SessionName,
    uid: u64,
    from: Option<(SessionId, SessionCut)>,
) -> Result<SessionOutcome> {
    let since = bring_back(node, &name).await?;
    if let Some((parent, _)) = &from {
        bring_back(node, &SessionName { id: parent.clone(), ..name.clone() }).await?;
    }
    // A fork has the durability of its parent.
    let durability =
        from.is_none().then(|| if name.id.as_str() == "s3" { Durability::Cached } else { Durability::Durable });
    let ttl_ms = if node.host.server.is_some() { WEEK_MS } else { 0 };
    let declared = Declared { durability, ttl_ms, ..Declared::default() };
    let open = SessionCommand::Open {
        name,
        tenant: TenantId(0),
        weights_version: HANDLE.weights_version,
        uid,
        declared,
        from,
    };
    node.change(&open.entering_since(since)).await
}

async fn perform(node: &Arc<SimNode>, name: &SessionName, call: Call, uid: u64, text: Option<u64>) -> Result<Answer> {
    let weights_version = HANDLE.weights_version;
    let outcome = match call {
        Call::Open => open(node, name.clone(), uid, None).await?,
        Call::Delete => match node.lifecycle() {
            Some((lifecycle, deadline)) => {
                SessionOutcome::Deleted(lifecycle.deletions.delete(&lifecycle.ports.place(name)?, deadline).await?)
            }
            None => node.change(&SessionCommand::Delete { name: name.clone() }).await?,
        },
        Call::Truncate(blocks) => {
            bring_back(node, name).await?;
            let cut = SessionCut { blocks: Some(blocks), tokens: blocks };
            node.change(&SessionCommand::Truncate { name: name.clone(), weights_version, cut }).await?
        }
        Call::Read => {
            let session = match node.lifecycle() {
                Some((lifecycle, deadline)) => {
                    let step = || async { node.current(name).await?.ok_or_else(unknown) };
                    match lifecycle.calls.with_session(name, (Intent::Read, Needed::Record), deadline, step).await {
                        Err(error) if error == unknown() => None,
                        session => Some(session?),
                    }
                }
                None => node.current(name).await?,
            };
            return Ok(Answer::Blocks(session.map(|session| session.manifest.iter().map(|d| number(&d)).collect())));
        }
        Call::Append(from_block, blocks) => {
            bring_back(node, name).await?;
            let began = node.cluster.promises.lock().moment();
            let session = node.current(name).await?;
            let session = session.ok_or_else(unknown)?;
            let digests: Vec<_> = blocks.into_iter().map(digest).collect();
            let text = text.map(|number| {
                node.cluster.texts.add(AppendedTokens {
                    first: session.tokens,
                    ids: vec![number as u32],
                    content: Vec::new(),
                })
            });
            let started = node.cluster.world.now();
            let outcome = Arc::clone(node).append(name, &session, from_block, &digests, text).await?;
            // A session that is not durable keeps only token ids.
            if session.durability == Durability::Durable || text.is_some() {
                let blocks = from_block as usize + digests.len();
                let texts = session.token_blocks.len() + usize::from(text.is_some());
                // The only member of a cluster promises one copy.
                let was_alone = node.membership.as_ref().is_some_and(|own| own.was_alone_since(started));
                let copies = if was_alone { 1 } else { COPIES };
                node.cluster.promises.lock().acknowledged(name, session.uid, (blocks, texts), began, copies);
            }
            outcome
        }
    };
    Ok(match outcome {
        SessionOutcome::Opened { created } => Answer::Was(created),
        SessionOutcome::Deleted(existed) => Answer::Was(existed),
        SessionOutcome::Appended { blocks, repeated, .. } => Answer::Appended(blocks, repeated),
        SessionOutcome::Moved => Answer::Refused,
        _ => Answer::Done,
    })
}

/// Lets these nodes, their links and their disks fail until a time.
pub async fn fail_until(cluster: Arc<Cluster>, members: Vec<MemberId>, end: Duration) {
    let world = &cluster.world;
    while world.now() < end {
        world.sleep(world.random_ms(50, 2500)).await;
        let node = world.pick(&members).expect("a cluster has members");
        if let Some(archive) = cluster.archive.as_ref().filter(|_| world.chance(30)) {
            archive.storage.set_faults(StoreFaults::draw(world));
        }
        match world.random(100) {
            0..35 => crash(&cluster, node),
            35..50 => {
                let time = world.random_ms(50, 6000);
                world.log(|| format!("node {node} is paused for {time:?}"));
                world.pause(node, true);
                let cluster = Arc::clone(&cluster);
                world.spawn(None, async move {
                    cluster.world.sleep(time).await;
                    cluster.world.pause(node, false);
                });
            }
            50..75 => cut_links(&cluster, node, &members),
            75..85 => {
                let (loss_percent, max_delay_ms) = (world.random(15), 1 + world.random(200));
                let mut links = cluster.links.lock();
                (links.loss_percent, links.max_delay_ms) = (loss_percent, max_delay_ms);
            }
            85..90 => cluster.nodes.lock().values().for_each(|node| node.blocks.evict(50)),
            90..95 => {
                let is_full = !cluster.disks[&node].is_full.fetch_not(Ordering::Relaxed);
                world.log(|| format!("the disk of node {node} is full: {is_full}"));
            }
            _ => {
                let mut leaving = cluster.leaving.lock();
                if !leaving.remove(&node) && leaving.is_empty() {
                    leaving.insert(node);
                }
            }
        }
    }
    *cluster.links.lock() = Links::default();
    cluster.leaving.lock().clear();
    cluster.archive.iter().for_each(|archive| archive.storage.set_faults(StoreFaults::default()));
    cluster.disks.values().for_each(|disk| disk.is_full.store(false, Ordering::Relaxed));
    members.iter().for_each(|node| world.pause(*node, false));
    world.log(|| "no more failures".into());
}

fn cut_links(cluster: &Arc<Cluster>, node: MemberId, members: &[MemberId]) {
    let world = &cluster.world;
    let (sends, receives) = world.pick(&[(true, false), (false, true), (true, true)]).expect("not empty");
    let others: Vec<MemberId> =
        if world.chance(50) { members.to_vec() } else { world.pick(members).into_iter().collect() };
    let mut cut: Vec<_> = Vec::new();
    for other in others.into_iter().filter(|other| *other != node) {
        cut.extend(sends.then_some((node, other)));
        cut.extend(receives.then_some((other, node)));
    }
    let time = world.random_ms(100, 8000);
    world.log(|| format!("links are cut for {time:?}: {cut:?}"));
    cluster.links.lock().cut.extend(&cut);
    let cluster = Arc::clone(cluster);
    world.spawn(None, async move {
        cluster.world.sleep(time).await;
        cluster.links.lock().cut.retain(|link| !cut.contains(link));
    });
}

/// Crashes a node, sometimes with the loss of its blocks, and starts it again later.
fn crash(cluster: &Arc<Cluster>, node: MemberId) {
    let world = &cluster.world;
    if !cluster.cut_power(node) {
        return;
    }
    let disk = &cluster.disks[&node];
    let mut promises = cluster.promises.lock();
    let is_lost = world.chance(40) && promises.is_redundant();
    if is_lost {
        promises.lose_disk(node, disk);
    }
    let time = if world.chance(70) { world.random_ms(10, 1500) } else { world.random_ms(3000, 12_000) };
    world.log(|| format!("node {node} has crashed for {time:?}{}", if is_lost { " and lost its blocks" } else { "" }));
    let cluster = Arc::clone(cluster);
    world.spawn(None, async move {
        cluster.world.sleep(time).await;
        SimNode::start(&cluster, node);
    });
}
