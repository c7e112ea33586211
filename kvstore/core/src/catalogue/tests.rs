//! Tests of the catalogue.

use super::*;
use crate::directory::MAX_QUOTAS;
use crate::layout::{Group, Rule, SizeRule, Topology};

fn layout() -> KvLayout {
    KvLayout {
        model: "m".into(),
        dtype: "bf16".into(),
        memory_layout: "l".into(),
        hash_algorithm: "sha256".into(),
        hash_seed: String::new(),
        tokens_per_block: 16,
        topology: Topology { canonical: false, tp: 1, pp: 1, cp: 1 },
        groups: vec![Group {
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

fn catalogue() -> Catalogue {
    Catalogue::new(DigestKey::from_bytes([7; 16]))
}

fn register(c: &mut Catalogue, tenant: u32, name: &str, layout: KvLayout, digest: &str) -> Result<RegisteredNamespace> {
    let command = CatalogueCommand::RegisterNamespace {
        short_digests: false,
        tenant: TenantId(tenant),
        name: name.into(),
        layout,
        weights_id: digest.into(),
    };
    match c.apply(command)? {
        CatalogueOutcome::Registered(r) => Ok(r),
        other => panic!("{other:?}"),
    }
}

fn advance(c: &mut Catalogue, from: Handle, digest: &str) -> Result<Handle> {
    match c.apply(CatalogueCommand::UpdateWeights { tenant: TenantId(0), from, weights_id: digest.into() })? {
        CatalogueOutcome::Advanced(h) => Ok(h),
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_same_declaration_is_the_same_namespace() {
    let mut c = catalogue();
    let first = register(&mut c, 0, "n", layout(), "w1").unwrap();
    let second = register(&mut c, 0, "n", layout(), "w2").unwrap();
    assert!(first.created && first.weights_current);
    assert_eq!(second, RegisteredNamespace { created: false, weights_current: false, ..first });
}

#[test]
fn a_different_format_under_one_name_is_refused_with_the_fields() {
    let mut c = catalogue();
    register(&mut c, 0, "n", layout(), "w1").unwrap();
    let other = KvLayout { dtype: "fp8".into(), tokens_per_block: 8, ..layout() };
    let e = register(&mut c, 0, "n", other, "w1").unwrap_err();
    assert_eq!(e.kind(), ErrorKind::LayoutMismatch);
    assert!(e.context().contains(&("fields", "dtype,tokens_per_block".to_string())), "{e}");
}

#[test]
fn another_tenants_namespace_is_as_unknown_as_none() {
    let mut c = catalogue();
    c.apply(CatalogueCommand::EnsureTenant { name: "b".into() }).unwrap();
    let mine = register(&mut c, 0, "n", layout(), "w").unwrap().handle;
    let theirs = register(&mut c, 1, "n", layout(), "w").unwrap().handle;
    assert_ne!(mine.namespace, theirs.namespace);
    let never = Handle { namespace: NamespaceId(theirs.namespace.0 + 99), ..theirs };
    let (a, b) =
        (c.owned(TenantId(0), theirs.namespace).unwrap_err(), c.owned(TenantId(0), never.namespace).unwrap_err());
    assert_eq!((a.kind(), a.message()), (b.kind(), b.message()));
    assert_eq!(a.kind(), ErrorKind::UnknownNamespace);
    assert_eq!(c.owned(TenantId(0), mine.namespace).unwrap().id, mine.namespace);
}

#[test]
fn advancing_is_a_compare_and_set_that_may_be_repeated() {
    let mut c = catalogue();
    let one = register(&mut c, 0, "n", layout(), "w1").unwrap().handle;
    assert_eq!(advance(&mut c, one, "w1").unwrap(), one, "the weights are the same, so the version stays");
    let two = advance(&mut c, one, "w2").unwrap();
    assert_eq!(two.weights_version, WeightsVersion(2));
    assert_eq!(advance(&mut c, one, "w2").unwrap(), two);
    assert_eq!(advance(&mut c, one, "w3").unwrap_err().kind(), ErrorKind::StaleWeights);
    assert_eq!((c.weights_age(two), c.weights_age(one)), (WeightsAge::Current, WeightsAge::Old));
    let ahead = Handle { weights_version: WeightsVersion(9), ..two };
    assert_eq!(advance(&mut c, ahead, "w2").unwrap_err().kind(), ErrorKind::StaleWeights);
}

#[test]
fn tenants_and_namespaces_are_bounded() {
    let mut c = catalogue();
    for i in 1..MAX_TENANTS {
        c.apply(CatalogueCommand::EnsureTenant { name: format!("t{i}") }).unwrap();
    }
    let e = c.apply(CatalogueCommand::EnsureTenant { name: "one more".into() }).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::TooLarge);
    assert_eq!(
        c.apply(CatalogueCommand::EnsureTenant { name: "t5".into() }).unwrap(),
        CatalogueOutcome::Tenant(TenantId(5))
    );
    for i in 0..MAX_NAMESPACES_PER_TENANT {
        register(&mut c, 0, &format!("n{i}"), layout(), "w").unwrap();
    }
    let e = register(&mut c, 0, "one more", layout(), "w").unwrap_err();
    assert_eq!(e.kind(), ErrorKind::TooLarge);
    assert!(e.to_string().contains("kvkeep namespace remove"), "the error names the next step: {e}");
    assert!(register(&mut c, 1, "n", layout(), "w").is_ok());
}

#[test]
fn a_removed_namespace_leaves_its_name_and_its_place_and_never_its_number() {
    let mut c = catalogue();
    c.apply(CatalogueCommand::EnsureTenant { name: "b".into() }).unwrap();
    let removal = |tenant, namespace| CatalogueCommand::RemoveNamespace { tenant: TenantId(tenant), namespace };
    let first = register(&mut c, 0, "n0", layout(), "w").unwrap().handle;
    for i in 1..MAX_NAMESPACES_PER_TENANT {
        register(&mut c, 0, &format!("n{i}"), layout(), "w").unwrap();
    }
    assert_eq!(c.apply(removal(1, first.namespace)).unwrap_err().kind(), ErrorKind::UnknownNamespace, "another's");
    assert_eq!(c.apply(removal(0, first.namespace)).unwrap(), CatalogueOutcome::Removed(first.namespace));
    assert_eq!(c.apply(removal(0, first.namespace)).unwrap_err().kind(), ErrorKind::UnknownNamespace, "once");
    assert_eq!(c.owned(TenantId(0), first.namespace).unwrap_err().kind(), ErrorKind::UnknownNamespace);
    let other = KvLayout { dtype: "fp8".into(), ..layout() };
    let again = register(&mut c, 0, "n0", other, "w").unwrap();
    assert!(again.created && again.handle.namespace > first.namespace);
    let c = Catalogue::from_parts(c.parts()).unwrap();
    assert_eq!(c.weights_age(first), WeightsAge::Old, "a removed namespace differs from one that never existed");
    let never = [0, first.namespace.0 - 1, c.next_namespace()].map(NamespaceId);
    let age = |namespace: &NamespaceId| c.weights_age(Handle { namespace: *namespace, ..first });
    assert!(never.iter().all(|namespace| age(namespace) == WeightsAge::Ahead));
}

#[test]
fn its_parts_make_it_again_and_numbers_go_on() {
    let mut c = catalogue();
    c.apply(CatalogueCommand::EnsureTenant { name: "b".into() }).unwrap();
    let one = register(&mut c, 0, "n", layout(), "w1").unwrap().handle;
    advance(&mut c, one, "w2").unwrap();
    register(&mut c, 1, "n", layout(), "w").unwrap();
    let mut back = Catalogue::from_parts(c.parts()).unwrap();
    assert_eq!((back.parts().tenants, back.parts().namespaces), (c.parts().tenants, c.parts().namespaces));
    assert_eq!(back.digest_key().to_bytes(), [7; 16]);
    let next = register(&mut back, 1, "m", layout(), "w").unwrap().handle;
    assert_eq!(next.namespace, NamespaceId(one.namespace.0 + 2));
}

/// The result without a change is the same as that of applying the command, and applying it changes nothing.
#[test]
fn what_already_is_has_an_answer_without_a_change() {
    let mut c = catalogue();
    let command = |name: &str, digest: &str| CatalogueCommand::RegisterNamespace {
        short_digests: false,
        tenant: TenantId(0),
        name: name.into(),
        layout: layout(),
        weights_id: digest.into(),
    };
    let advance =
        |from, digest: &str| CatalogueCommand::UpdateWeights { tenant: TenantId(0), from, weights_id: digest.into() };
    assert_eq!(c.answer(&command("n", "w1")).unwrap(), None);
    let one = register(&mut c, 0, "n", layout(), "w1").unwrap().handle;
    assert_eq!(c.answer(&advance(one, "w2")).unwrap(), None);
    assert_eq!(c.answer(&CatalogueCommand::EnsureTenant { name: "b".into() }).unwrap(), None);
    let known = [
        command("n", "w1"),
        command("n", "other weights"),
        advance(one, "w1"),
        CatalogueCommand::EnsureTenant { name: DEFAULT_TENANT.into() },
    ];
    for command in known {
        let before = format!("{:?}", c.parts());
        let answer = c.answer(&command).unwrap().unwrap();
        assert_eq!(c.apply(command).unwrap(), answer);
        assert_eq!(format!("{:?}", c.parts()), before);
    }
    let refused = CatalogueCommand::EnsureTenant { name: String::new() };
    assert_eq!(c.answer(&refused), c.apply(refused).map(Some));
}

#[test]
fn a_handle_of_one_store_is_unknown_to_another() {
    let stores = (0..64u8).map(|n| {
        let mut c = Catalogue::new(DigestKey::from_bytes([n; 16]));
        let handles = ["a", "b", "c"].map(|name| register(&mut c, 0, name, layout(), "w").unwrap().handle);
        (c, handles)
    });
    let stores: Vec<_> = stores.collect();
    for (n, (store, _)) in stores.iter().enumerate() {
        for (other, (_, handles)) in stores.iter().enumerate() {
            for handle in handles {
                assert_eq!(store.owned(TenantId(0), handle.namespace).is_ok(), n == other, "{n} {other} {handle:?}");
            }
        }
    }
}

#[test]
fn a_handle_of_changes_that_were_lost_was_never_issued() {
    let mut now = catalogue();
    let first = register(&mut now, 0, "n", layout(), "w1").unwrap().handle;
    let before = Catalogue::from_parts(now.parts()).unwrap();
    let advance = CatalogueCommand::UpdateWeights { tenant: TenantId(0), from: first, weights_id: "w2".into() };
    assert!(matches!(now.apply(advance), Ok(CatalogueOutcome::Advanced(_))));
    let advanced = now.namespace(first.namespace).unwrap().handle();
    let second = register(&mut now, 0, "m", layout(), "w1").unwrap().handle;
    use WeightsAge::{Ahead, Current, Old};
    for (handle, age, age_before) in [(first, Old, Current), (advanced, Current, Ahead), (second, Current, Ahead)] {
        assert_eq!((now.weights_age(handle), before.weights_age(handle)), (age, age_before), "{handle:?}");
    }
    assert_eq!(Catalogue::new(DigestKey::from_bytes([8; 16])).weights_age(first), Ahead);
}

#[test]
fn a_number_that_is_given_out_again_has_another_key_domain() {
    let secret = DigestKey::from_bytes([1; 16]);
    let domain = |name: &str, weights: &str| {
        let mut c = catalogue();
        let handle = register(&mut c, 0, name, layout(), weights).unwrap().handle;
        (handle, c.namespace(handle.namespace).unwrap().key_domain(secret, TenantId(0)))
    };
    let (handle, first) = domain("n", "w1");
    assert_eq!(domain("n", "w1"), (handle, first));
    for (name, weights) in [("m", "w1"), ("n", "w2")] {
        let (same, other) = domain(name, weights);
        assert_eq!(same, handle);
        assert_ne!(other, first);
    }
    let of_tenant = |name: &str| {
        let mut c = catalogue();
        c.apply(CatalogueCommand::EnsureTenant { name: name.into() }).unwrap();
        let handle = register(&mut c, 1, "n", layout(), "w1").unwrap().handle;
        c.namespace(handle.namespace).unwrap().key_domain(secret, TenantId(1))
    };
    assert_ne!(of_tenant("a"), of_tenant("b"));
}

#[test]
fn parts_that_contradict_each_other_are_refused() {
    let mut c = catalogue();
    c.apply(CatalogueCommand::EnsureTenant { name: "b".into() }).unwrap();
    register(&mut c, 0, "n", layout(), "w1").unwrap();
    assert!(Catalogue::from_parts(c.parts()).is_ok());
    let bad: [fn(&mut CatalogueParts); 6] = [
        |p| p.tenants.clear(),
        |p| p.tenants[1] = DEFAULT_TENANT.into(),
        |p| p.next_namespace = 1,
        |p| p.namespaces[0].layout.dtype = "fp8".into(),
        |p| p.namespaces[0].tenant = TenantId(2),
        |p| {
            let twin = NamespaceRecord { id: NamespaceId(p.namespaces[0].id.0 - 1), ..p.namespaces[0].clone() };
            p.namespaces.push(twin);
        },
    ];
    for (n, spoil) in bad.into_iter().enumerate() {
        let mut parts = c.parts();
        spoil(&mut parts);
        assert_eq!(Catalogue::from_parts(parts).unwrap_err().kind(), ErrorKind::Corrupt, "{n}");
    }
}

#[test]
fn a_quota_is_set_changed_and_removed_and_its_number_is_limited() {
    let mut c = catalogue();
    let mib = |n: u64| Some(n << 20);
    let set = |c: &mut Catalogue, tenant, bytes| {
        c.apply(CatalogueCommand::SetQuota(TenantQuota { tenant: TenantId(tenant), bytes })).map_err(|e| e.kind())
    };
    for bytes in [[mib(1), None], [mib(2), mib(3)], [None; 2], [None; 2]] {
        assert_eq!(set(&mut c, 0, bytes), Ok(CatalogueOutcome::Quota(TenantId(0))));
        assert_eq!(c.quota(TenantId(0)).map_or([None; 2], |quota| quota.bytes), bytes);
        assert_eq!(Catalogue::from_parts(c.parts()).unwrap().parts().quotas, c.parts().quotas);
    }
    assert_eq!(set(&mut c, 0, [Some(4), None]), Err(ErrorKind::InvalidArgument));
    assert_eq!(set(&mut c, 1, [mib(1), None]), Err(ErrorKind::InvalidArgument), "there is no such tenant");
    for n in 1..=MAX_QUOTAS as u32 {
        c.apply(CatalogueCommand::EnsureTenant { name: format!("t{n}") }).unwrap();
        set(&mut c, n, [mib(1), None]).unwrap();
    }
    assert_eq!(set(&mut c, 0, [mib(1), None]), Err(ErrorKind::TooLarge));
    set(&mut c, 1, [mib(2), None]).unwrap();
    set(&mut c, 1, [None; 2]).unwrap();
    set(&mut c, 0, [mib(1), None]).unwrap();
}
