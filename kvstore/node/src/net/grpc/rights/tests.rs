//! The cases of each decision. A case lists the facts that are true.

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fact {
    NoTokensFile,
    RequireCallTokens,
    UnixSocket,
    Tied,
    SeenToken,
    SeenOtherToken,
    SeenProxy,
    SeenNamedHello,
    SeenInheritingHello,
    Token,
    Instance,
    OldSdk,
}
use Fact::*;

fn facts(list: &[Fact]) -> CallFacts {
    let has = |fact| list.contains(&fact);
    let has_seen_token = has(Token) || has(SeenToken) || has(SeenOtherToken) || has(SeenInheritingHello);
    CallFacts {
        server_has_tokens: !has(NoTokensFile),
        requires_call_tokens: has(RequireCallTokens),
        is_unix_socket: has(UnixSocket),
        is_tied: has(Tied),
        seen: SeenCallers {
            token: has_seen_token.then(|| kvkeep_core::access::TokenHash::of(b"first")),
            has_other_token: has(SeenOtherToken),
            has_proxy: has(SeenProxy),
            has_named_hello: has(SeenNamedHello),
            has_inheriting_hello: has(SeenInheritingHello),
        },
        has_token: has(Token),
        names_instance: has(Instance),
        may_be_old_sdk: has(OldSdk),
    }
}

#[test]
fn a_call_has_its_own_rights_and_inherits_only_on_a_connection_that_looks_private() {
    use RightsSource::{AskForHello, Hello, Own, Refused};
    let cases: &[(&[Fact], RightsSource)] = &[
        (&[Token], Own),
        (&[Token, Tied, SeenOtherToken, SeenProxy, RequireCallTokens], Own),
        (&[NoTokensFile], Own),
        (&[NoTokensFile, SeenProxy, RequireCallTokens], Own),
        // Without a token, over TCP.
        (&[], AskForHello),
        (&[Instance], AskForHello),
        (&[SeenProxy], Refused),
        (&[RequireCallTokens], Refused),
        (&[Tied, SeenInheritingHello], Hello),
        (&[Tied, SeenToken, RequireCallTokens], Refused),
        (&[Tied, SeenOtherToken], Refused),
        (&[Tied, SeenToken, SeenProxy], Refused),
        (&[Tied, SeenToken, SeenNamedHello], Refused),
        // Without a token, on the Unix socket.
        (&[UnixSocket], AskForHello),
        (&[UnixSocket, Instance], Own),
        (&[UnixSocket, Tied], Own),
        (&[UnixSocket, RequireCallTokens], Own),
        (&[UnixSocket, Tied, SeenInheritingHello], Hello),
        (&[UnixSocket, Instance, SeenToken], AskForHello),
        (&[UnixSocket, Instance, SeenProxy], Refused),
        (&[UnixSocket, RequireCallTokens, SeenToken], Refused),
    ];
    for (list, expected) in cases {
        assert_eq!(rights_source(facts(list)), *expected, "{list:?}");
    }
}

#[test]
fn a_call_continues_the_hello_unless_it_names_itself_or_may_be_a_neighbour() {
    // The facts, whether the call runs under a token, whether it names a tenant, and the result.
    let cases: &[(&[Fact], bool, bool, bool)] = &[
        (&[Tied], false, false, true),
        (&[Tied, Token], true, false, true),
        (&[Tied, Token], true, true, false),
        (&[Tied, Token, Instance], true, false, false),
        (&[Tied, Token, SeenNamedHello], true, false, false),
        (&[Tied, SeenInheritingHello], true, false, true),
        (&[Tied, SeenInheritingHello, Token], true, false, false),
        (&[Tied, Token, SeenProxy], true, false, false),
        (&[Tied, Token, SeenProxy, OldSdk], true, false, true),
        (&[Tied, Token, RequireCallTokens], true, false, false),
        (&[Tied, Token, RequireCallTokens, OldSdk], true, false, true),
        (&[Tied, UnixSocket, RequireCallTokens], false, false, true),
    ];
    for &(list, runs_under_token, names_tenant, expected) in cases {
        let continues = continues_hello(facts(list), runs_under_token, names_tenant);
        assert_eq!(continues, expected, "{list:?}, names a tenant: {names_tenant}");
    }
}

#[test]
fn a_hello_ties_the_connection_only_if_later_calls_can_rely_on_it() {
    let with_token = HelloFacts { has_instance: true, has_token: true, has_tenant_of_metadata: true };
    let without_token = HelloFacts { has_token: false, ..with_token };
    let without_instance = HelloFacts { has_instance: false, ..with_token };
    let with_own_tenant = HelloFacts { has_tenant_of_metadata: false, ..with_token };
    let cases: &[(&[Fact], HelloFacts, bool)] = &[
        (&[Token, Instance], without_instance, false),
        // A client that names itself in each call.
        (&[Token, Instance], with_token, true),
        (&[Token, Instance, RequireCallTokens], with_token, true),
        (&[Token, Instance, SeenProxy], with_token, false),
        (&[Token, Instance, Tied], with_token, false),
        (&[NoTokensFile, Instance], without_token, true),
        // The token is only in the message.
        (&[SeenToken], with_token, true),
        (&[SeenOtherToken], with_token, false),
        (&[SeenOtherToken, Instance], with_token, false),
        (&[SeenToken, SeenProxy, OldSdk], with_token, false),
        (&[SeenToken, RequireCallTokens], with_token, false),
        (&[SeenToken, Tied], with_token, true),
        // The token is in the metadata, but the instance only in the message.
        (&[Token], with_token, true),
        (&[Token, RequireCallTokens], with_token, false),
        (&[Token, RequireCallTokens, SeenProxy, OldSdk], with_token, true),
        (&[Token, Tied], with_token, false),
        (&[Token, Tied], with_own_tenant, true),
        (&[Token, Tied, OldSdk], with_token, true),
        // No token at all.
        (&[NoTokensFile, RequireCallTokens], without_token, true),
        (&[NoTokensFile, SeenProxy], without_token, false),
    ];
    for &(list, hello, expected) in cases {
        assert_eq!(ties_connection(facts(list), hello), expected, "{list:?}, {hello:?}");
    }
}
