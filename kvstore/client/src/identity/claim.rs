//! Chooses the namespace of an identity, so that engines with different identities each have a cache of their own.
//!
//! The first engine gets the plain name. Others get `NAME@CONFIGURATION`, or `NAME@CONFIGURATION-WEIGHTS` if that is taken. The weights id
//! of a namespace says to whom it belongs:
//!
//! | weights id | owner |
//! |---|---|
//! | `CONFIGURATION:WEIGHTS`, with `+VERSION` if it was retired before | the identity with these digests |
//! | `retired` | nobody: its blocks were dropped, and the next engine takes it over with its sessions |
//! | any other: named by the user, or computed from samples by KVKeep 0.2 | the first identity that writes the note `owner` |

use std::time::Duration;

use kvkeep_core::ErrorKind::{Conflict, LayoutMismatch, StaleWeights};
use kvkeep_core::KvLayout;
use kvkeep_core::reserved_names::RETIRED_WEIGHTS;
use kvkeep_proto::v1::NamespaceInfo;

use crate::call::Call;
use crate::client::Client;
use crate::config::ClientConfig;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::Namespace;
use crate::process::fresh_instance;
use crate::rpc::bounded;

/// Bytes of a name that leave space for its suffixes.
pub const MAX_STEM_BYTES: usize = 230;
/// A choice needs two rounds, and one more for each engine that takes the same name a moment earlier.
const MAX_ROUNDS: usize = 8;

/// Returns the weights id with which KVKeep 0.2 registered an engine. It is only called if a namespace could have that id.
pub type FormerId<'a> = &'a (dyn Fn() -> Result<Option<String>> + Sync);

/// The claim of an identity to a namespace. All processes with equal claims arrive at the same one, in any order.
pub struct Claim<'a> {
    /// The id of a namespace that this engine inherits.
    pub former_id: FormerId<'a>,
    /// The user has set the former id. The plain namespace then carries it, because other programs open it that way.
    pub is_named: bool,
    /// Drops the blocks of other weights of the same configuration, and continues their sessions.
    pub update_weights: bool,
    layout: &'a KvLayout,
    configuration: &'a str,
    owner: String,
    /// In the order in which they are taken.
    names: [String; 3],
}

/// A namespace, and what happened while it was chosen.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClaimedNamespace {
    /// The name to register.
    pub name: String,
    /// The weights id to register.
    pub weights_id: String,
    /// The digests of configuration and weights, as a weights id or the note `owner` holds them.
    pub owner: String,
    /// Its weights id does not describe the identity, so it can contain blocks with the keys of KVKeep 0.2.
    pub is_inherited: bool,
    /// The namespaces whose blocks were dropped for [`Claim::update_weights`].
    pub retired: Vec<String>,
    /// The namespaces that keep blocks of other weights of the same configuration.
    pub rivals: Vec<String>,
}

/// Whose blocks a namespace holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occupant {
    ThisIdentity,
    OtherWeights,
    OtherConfiguration,
    Nobody,
}

impl<'a> Claim<'a> {
    /// `configuration` and `weights` are digests, and `suffix` is a digest of the configuration together with the layout.
    ///
    /// # Errors
    /// `invalid_argument` unless each digest has 32 hexadecimal digits in lower case.
    pub fn new(name: &str, layout: &'a KvLayout, configuration: &'a str, weights: &str, suffix: &str) -> Result<Self> {
        if let Some(wrong) = [configuration, weights, suffix].into_iter().find(|text| !is_digest(text)) {
            return Err(Error::invalid("a digest must have 32 hexadecimal digits in lower case").with("digest", wrong));
        }
        let stem = format!("{}@{}", &name[..name.floor_char_boundary(MAX_STEM_BYTES)], &suffix[..12]);
        Ok(Self {
            former_id: &|| Ok(None),
            is_named: false,
            update_weights: false,
            layout,
            configuration,
            owner: format!("{configuration}:{weights}"),
            names: [name.to_owned(), stem.clone(), format!("{stem}-{}", &weights[..12])],
        })
    }

    /// Finds or creates the namespace.
    ///
    /// # Errors
    /// `conflict` if every name that the identity can get is taken, and the errors of an unreachable or refusing server.
    pub async fn choose(&self, client: &Client, call: &Call) -> Result<ClaimedNamespace> {
        let mut chooser = Chooser { claim: self, client, call, retired: Vec::new() };
        for _ in 0..MAX_ROUNDS {
            match chooser.round().await {
                Ok(Some(chosen)) => return Ok(chosen),
                Ok(None) => {}
                // Another engine was faster.
                Err(e) if matches!(e.kind(), ErrorKind::Refused(StaleWeights | LayoutMismatch | Conflict)) => {}
                Err(e) => return Err(e),
            }
        }
        let names = self.names.join(", ");
        let message = format!("the namespaces {names} belong to other engines: give this one another namespace");
        Err(Error::new(ErrorKind::Refused(Conflict), message))
    }

    /// As [`Self::choose`], for a thread without a runtime. It uses a connection of its own, and `within` is the deadline of its calls.
    pub fn choose_blocking(&self, config: &ClientConfig, within: Duration) -> Result<ClaimedNamespace> {
        // With the instance id of an engine, this connection would count as one of that engine.
        let config = ClientConfig { instance: fresh_instance(), ..config.clone() };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|e| Error::config("this process has no free descriptors").caused_by(e))?;
        let chosen = runtime.block_on(async {
            let client = bounded("hello", within, Client::connect_control(config)).await?;
            self.choose(&client, &Call::default().within(within)).await
        });
        // A DNS lookup that hangs must not delay the caller.
        runtime.shutdown_background();
        chosen
    }

    fn new_id(&self, name: &str) -> Result<String> {
        let named = if self.is_named && name == self.names[0] { (self.former_id)()? } else { None };
        Ok(named.unwrap_or_else(|| self.owner.clone()))
    }

    fn occupant(&self, owner: &str) -> Occupant {
        match owner.split_once(':') {
            _ if owner == self.owner => Occupant::ThisIdentity,
            Some((configuration, _)) if configuration == self.configuration => Occupant::OtherWeights,
            _ => Occupant::OtherConfiguration,
        }
    }
}

/// The calls of one choice.
struct Chooser<'a> {
    claim: &'a Claim<'a>,
    client: &'a Client,
    call: &'a Call,
    retired: Vec<String>,
}

impl Chooser<'_> {
    /// Returns the namespace if the identity has one, and otherwise takes a step towards it.
    async fn round(&mut self) -> Result<Option<ClaimedNamespace>> {
        let Claim { names, layout, owner, update_weights, .. } = self.claim;
        let mut related = self.client.admin().namespaces(self.call).await?;
        // An administrator sees those of all tenants.
        let hello = self.client.hello();
        related.retain(|n| n.tenant == hello.tenant && (n.name == names[0] || n.name.starts_with(&names[1])));
        related.sort_by_cached_key(|n| (names.iter().take_while(|name| **name != n.name).count(), n.name.clone()));
        let mut own = None;
        let mut rivals = Vec::new();
        let mut free = Vec::new();
        let mut first = None;
        for listed in &related {
            let occupant = self.occupant_of(listed).await?;
            match occupant {
                Occupant::ThisIdentity => own = own.or(Some(listed)),
                Occupant::OtherWeights => rivals.push(listed),
                Occupant::Nobody if names.contains(&listed.name) => free.push(listed),
                Occupant::Nobody | Occupant::OtherConfiguration => {}
            }
            if matches!(occupant, Occupant::ThisIdentity | Occupant::OtherWeights) {
                first = first.or(Some(&listed.name));
            }
        }
        if *update_weights && !rivals.is_empty() {
            for rival in rivals {
                // The sessions are in the first namespace, so the new weights continue there.
                let continues = first == Some(&rival.name);
                let id = if continues { self.claim.new_id(&rival.name)? } else { RETIRED_WEIGHTS.to_owned() };
                self.open(rival).await?.update_weights(&id, self.call).await?;
                self.retired.push(rival.name.clone());
            }
            return Ok(None);
        }
        if let Some(own) = own {
            return Ok(Some(ClaimedNamespace {
                name: own.name.clone(),
                weights_id: own.weights_id.clone(),
                owner: owner.clone(),
                is_inherited: owner_in(&own.weights_id).is_none(),
                retired: std::mem::take(&mut self.retired),
                rivals: rivals.iter().map(|rival| rival.name.clone()).collect(),
            }));
        }
        // The longest name is the most likely to hold this identity's sessions.
        while let Some(listed) = free.pop() {
            let namespace = self.open(listed).await?;
            if self.noted_occupant(&namespace, true).await? == Occupant::ThisIdentity {
                // The version keeps an archive from returning the dropped blocks of the same identity.
                namespace.update_weights(&format!("{owner}+{}", listed.weights_version), self.call).await?;
                return Ok(None);
            }
        }
        let unused = names.iter().find(|name| related.iter().all(|listed| listed.name != **name));
        if let Some(name) = unused {
            self.client.register_namespace(name, layout, &self.claim.new_id(name)?).await?;
        }
        Ok(None)
    }

    /// Also claims a namespace that this engine has filled under its former id.
    async fn occupant_of(&self, listed: &NamespaceInfo) -> Result<Occupant> {
        if listed.fingerprint[..] != self.claim.layout.fingerprint().0 {
            return Ok(Occupant::OtherConfiguration);
        }
        if listed.weights_id == RETIRED_WEIGHTS {
            return Ok(Occupant::Nobody);
        }
        if let Some(owner) = owner_in(&listed.weights_id) {
            return Ok(self.claim.occupant(owner));
        }
        let is_heir = (self.claim.former_id)()?.as_ref() == Some(&listed.weights_id);
        self.noted_occupant(&self.open(listed).await?, is_heir).await
    }

    /// Returns who has claimed a namespace first.
    async fn noted_occupant(&self, namespace: &Namespace, claims: bool) -> Result<Occupant> {
        match namespace.note("owner", claims.then_some(self.claim.owner.as_str()), self.call).await {
            Ok(Some(owner)) => Ok(self.claim.occupant(&owner)),
            // A token that may only read stores no claim. Its engine cannot spoil the namespace either.
            Ok(None) if claims => Ok(Occupant::ThisIdentity),
            Ok(None) => Ok(Occupant::OtherWeights),
            // A server without notes cannot keep two configurations apart in such a namespace.
            Err(e) if e.kind() == ErrorKind::Version => Ok(Occupant::OtherConfiguration),
            Err(e) => Err(e),
        }
    }

    async fn open(&self, listed: &NamespaceInfo) -> Result<Namespace> {
        let namespace = self.client.register_namespace(&listed.name, self.claim.layout, &listed.weights_id).await?;
        if !namespace.weights_current {
            return Err(Error::new(
                ErrorKind::Refused(StaleWeights),
                "the weights have changed since they were listed",
            ));
        }
        Ok(namespace)
    }
}

fn is_digest(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns the identity that a weights id describes.
fn owner_in(weights_id: &str) -> Option<&str> {
    let (owner, version) = weights_id.split_once('+').unwrap_or((weights_id, "0"));
    let (configuration, weights) = owner.split_once(':')?;
    (is_digest(configuration) && is_digest(weights) && version.parse::<u64>().is_ok()).then_some(owner)
}
