//! [`PeerAddress`]: where to call another node.
//!
//! No source is always right. The catalogue learns a new address only after the node has committed it, for which the others must
//! reach it there, and what a node has reported is outdated once it moves again. Since the hello verifies who answers, trying a
//! wrong address costs only time.

/// Who has named an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressSource {
    /// The node itself, in a hello that was accepted.
    Node,
    /// A third node, which reaches it there.
    Peer,
    /// Its record in the catalogue.
    Catalogue,
}

/// The last address from each source, and the one to call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    current: String,
    named: [Option<String>; 3],
    is_failing: bool,
}

impl PeerAddress {
    /// Begins with the first address that anybody has named.
    pub fn new(address: &str, source: AddressSource) -> Self {
        let mut known = Self { current: address.to_owned(), named: Default::default(), is_failing: false };
        known.learn(address, source);
        known
    }

    /// The address to call.
    pub fn current(&self) -> &str {
        &self.current
    }

    /// Notes an address, and returns whether the one to call has changed. The node's own word counts at once, that of others only
    /// if it is news and the current address fails.
    pub fn learn(&mut self, address: &str, source: AddressSource) -> bool {
        let named = &mut self.named[source as usize];
        let is_news = named.as_deref() != Some(address);
        if is_news {
            *named = Some(address.to_owned());
        }
        (source == AddressSource::Node || is_news && self.is_failing) && self.turn_to(address)
    }

    /// Notes the result of a call. After a failure, the next address gets its turn. Returns whether the one to call has changed.
    pub fn dialed(&mut self, address: &str, is_reached: bool) -> bool {
        if address != self.current {
            return false;
        }
        self.is_failing = !is_reached;
        if is_reached {
            return false;
        }
        let named = || self.named.iter().flatten();
        let is_first_mention = |(at, name): &(usize, &String)| named().take(*at).all(|other| other != *name);
        let distinct: Vec<_> = named().enumerate().filter(is_first_mention).map(|(_, name)| name.clone()).collect();
        let next = distinct.iter().position(|name| name == address).map_or(0, |at| (at + 1) % distinct.len());
        self.turn_to(&distinct[next])
    }

    fn turn_to(&mut self, address: &str) -> bool {
        let is_other = self.current != address;
        if is_other {
            address.clone_into(&mut self.current);
            self.is_failing = false;
        }
        is_other
    }
}

#[cfg(test)]
mod tests {
    use super::AddressSource::{Catalogue, Node, Peer};
    use super::*;

    fn fail(address: &mut PeerAddress) -> String {
        let current = address.current().to_owned();
        address.dialed(&current, false);
        address.current().to_owned()
    }

    #[test]
    fn the_catalogue_does_not_overrule_the_node() {
        let mut address = PeerAddress::new("old", Catalogue);
        assert_eq!(fail(&mut address), "old");
        assert!(address.learn("new", Node));
        assert!(!address.learn("old", Catalogue));
        assert!(!address.learn("less old", Catalogue));
        assert!(!address.dialed("old", false), "this call began before the node reported");
        assert_eq!(address.current(), "new");
    }

    #[test]
    fn every_address_gets_its_turn_while_calls_fail() {
        let mut address = PeerAddress::new("reported", Node);
        address.learn("recorded", Catalogue);
        address.learn("heard", Peer);
        assert_eq!([(); 4].map(|()| fail(&mut address)), ["heard", "recorded", "reported", "heard"]);
        address.learn("reported", Peer);
        assert_eq!([(); 3].map(|()| fail(&mut address)), ["reported", "recorded", "reported"]);
    }

    #[test]
    fn news_from_others_replaces_only_an_address_that_fails() {
        let mut address = PeerAddress::new("first", Catalogue);
        address.dialed("first", true);
        assert!(!address.learn("second", Catalogue));
        assert_eq!([(); 2].map(|()| fail(&mut address)), ["second", "second"]);
        assert!(address.learn("third", Peer));
    }
}
