//! Traces without hashes, and what is assumed for them.

use std::collections::HashSet;

use kvkeep_planner::trace::prepared::Prepared;
use serde_json::{Value, json};

use super::{lines, read, requests};

/// Returns for each request the tokens that an unlimited cache has.
fn repeated(trace: &Prepared) -> Vec<u64> {
    let mut seen = HashSet::new();
    let known = |request: &kvkeep_planner::trace::Request| {
        trace.tokens(request, request.blocks.iter().filter(|block| !seen.insert(**block)).count())
    };
    trace.requests.iter().map(known).collect()
}

/// A message of 128 bytes with its role, which are 2 blocks.
fn message(role: &str, letter: &str) -> Value {
    json!({"role": role, "content": letter.repeat(123 - role.len())})
}

#[test]
fn lengths_get_the_share_of_reuse_that_is_stated() {
    let row = |n: u64| {
        format!("2023-11-16 {:02}:{:02}:{:02}.1234560,{},7\n", n / 3600, n / 60 % 60, n % 60, 500 + n * 7919 % 3000)
    };
    let azure = "TIMESTAMP,ContextTokens,GeneratedTokens\n".to_owned() + &(0..4000).map(row).collect::<String>();
    for (flags, percent) in [("", 40), ("--reuse 0.15", 15), ("--reuse 0%", 0)] {
        let merged = read(&azure, flags).unwrap();
        let source = &merged.sources[0];
        let trace = &merged.trace;
        assert_eq!(source.recognized, "Azure's prompt lengths as CSV, time as dates, blocks of 128 tokens");
        assert_eq!(
            (trace.span_ms(), trace.requests[1].info.input_tokens, trace.requests[1].info.output_tokens),
            (3_999_000, 2419, 7)
        );
        assert_eq!(
            (repeated(trace).iter().sum::<u64>() as f64 * 100.0 / trace.input_tokens as f64).round(),
            f64::from(percent)
        );
        assert!(
            source.assumptions[0].contains("assumed, not measured")
                && source.assumptions[0].contains(&format!(" {percent} % of"))
        );
    }
    for (flags, seconds) in [("--turn-pause 20s", 20.0), ("", 180.0)] {
        let mut latest = std::collections::HashMap::new();
        let all = requests(&azure, flags);
        let pauses = Vec::from_iter(all.iter().filter_map(|r| Some(r.at_ms - latest.insert(r.session, r.at_ms)?)));
        let mean = pauses.iter().sum::<u64>() as f64 / pauses.len() as f64 / 1000.0;
        assert!((mean / seconds - 1.0).abs() < 0.25, "{flags}: {mean}");
    }
}

#[test]
fn a_prompt_of_burstgpt_continues_its_session_unless_it_is_shorter() {
    let burst = "Timestamp,Session ID,Elapsed time,Model,Request tokens,Response tokens,Total tokens,Log Type\n\
                 10,a,1,GPT-4,300,5,305,Conversation log\n\
                 20,b,1,GPT-4,700,5,705,Conversation log\n\
                 30,,0,GPT-4,0,0,0,API log\n\
                 40,a,1,GPT-4,900,5,905,Conversation log\n\
                 50,b,1,GPT-4,200,5,205,Conversation log\n";
    let merged = read(burst, "").unwrap();
    assert_eq!((merged.sources[0].format, merged.trace.span_ms()), ("burstgpt", 40_000));
    assert_eq!(repeated(&merged.trace), [0, 0, 256, 0]);
    assert!(
        merged.sources[0].assumptions[0]
            .contains("assumed, not measured: a prompt repeats the previous one of its session")
    );
    assert!(merged.warnings[0].starts_with("1 of the 5 rows") && merged.warnings[0].ends_with("in line 4."));
}

#[test]
fn openai_requests_share_the_prefixes_of_their_text() {
    let [system, ada, bob, answer] =
        [("system", "s"), ("user", "a"), ("user", "b"), ("assistant", "c")].map(|(r, l)| message(r, l));
    let parts = json!({"role": "user", "content": [{"type": "text", "text": ada["content"]}]});
    let chats = [json!([system, ada]), json!([system, bob]), json!([system, parts, answer, bob])];
    let logged = |(messages, n): (&Value, u64)| json!({"request": {"model": "m", "messages": messages}, "response": {"created": 1_790_000_000 + n, "usage": {"prompt_tokens": 50}}});
    let log = lines(&Vec::from_iter(chats.iter().zip(0..).map(logged)));
    let merged = read(&log, "").unwrap();
    assert_eq!(
        merged.sources[0].recognized,
        "OpenAI requests as JSON Lines, time in Unix seconds, blocks of 16 tokens"
    );
    assert_eq!(
        (repeated(&merged.trace), merged.trace.input_tokens, merged.trace.span_ms()),
        (vec![0, 32, 64], 256, 2000)
    );
    let assumed = &merged.sources[0].assumptions;
    assert!(assumed[0].contains("4 bytes each") && assumed[1].ends_with("--bytes-per-token 6.8."), "{assumed:?}");
    assert_eq!(read(&log, "--bytes-per-token 2").unwrap().trace.input_tokens, 512);

    let batch =
        chats.map(|messages| json!({"custom_id": "r", "url": "/v1/chat/completions", "body": {"messages": messages}}));
    let merged = read(lines(&batch), "--conversations-per-hour 60").unwrap();
    assert_eq!((repeated(&merged.trace), merged.trace.span_ms()), (vec![0, 32, 64], 120_000));
    assert!(merged.sources[0].assumptions[1].starts_with("The times are assumed: 60 conversations"));
}

#[test]
fn completions_can_have_several_prompts_or_token_ids_and_an_image_has_a_fixed_size() {
    let text = "x".repeat(64);
    let ids = Vec::from_iter(0..20);
    let image = json!([{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "A".repeat(50_000)}}]}]);
    let rows = [json!({"prompt": [text, text.clone() + "y"]}), json!({"prompt": ids}), json!({"messages": image})];
    let trace = read(lines(&rows), "").unwrap().trace;
    assert_eq!(Vec::from_iter(trace.requests.iter().map(|request| request.info.input_tokens)), [16, 17, 20, 1003]);
    assert_eq!(repeated(&trace), [0, 16, 0, 0]);
}

#[test]
fn a_log_that_hides_its_prompts_counts_as_lengths() {
    let row = |n: u64| json!({"startTime": 1_790_000_000 + n, "prompt_tokens": 900, "messages": [{"role": "user", "content": "redacted"}]});
    let merged = read(lines(&[row(0), row(1)]), "").unwrap();
    assert_eq!((merged.sources[0].format, merged.trace.input_tokens), ("lengths", 1800));
}

#[test]
fn each_answer_of_a_conversation_had_a_request() {
    let turn = |from: &str, letter: &str| json!({"from": from, "value": message(from, letter)["content"]});
    let long = [turn("human", "a"), turn("gpt", "b"), turn("human", "c"), turn("gpt", "d")];
    let shared = json!([{"id": "x", "conversations": long}, {"id": "y", "conversations": [turn("human", "e"), turn("gpt", "f")]}]);
    let tuned =
        shared.to_string().replace("conversations", "messages").replace("from", "role").replace("value", "content");
    for text in [format!("{shared:#}"), tuned] {
        let merged = read(text, "--conversations-per-hour 1 --turn-pause 10s").unwrap();
        let source = &merged.sources[0];
        let all = &merged.trace.requests;
        assert_eq!(source.recognized, "ShareGPT conversations as JSON, without times, blocks of 16 tokens");
        let facts = Vec::from_iter(all.iter().map(|r| (r.session.0, r.info.input_tokens, r.info.output_tokens)));
        assert_eq!((facts, repeated(&merged.trace)), (vec![(0, 32, 32), (0, 96, 32), (1, 32, 32)], vec![0, 32, 0]));
        assert!((1..100_000).contains(&all[1].at_ms) && all[2].at_ms == 3_600_000);
        assert!(source.assumptions[1].contains("10s apart"));
    }
    let foreign = read(shared.to_string().replace("gpt", "helper"), "").unwrap();
    assert!(foreign.sources[0].assumptions[1].contains("unknown role"));
}

#[test]
fn cached_tokens_belong_to_the_prompt_and_count_once() {
    for (name, tokens) in [("input_tokens", 4), ("prompt_tokens", 1104)] {
        let usage = json!({name: tokens, "cache_read_input_tokens": 1000, "cache_creation_input_tokens": 100});
        let merged = read(lines(&[json!({"created": 1_790_000_000, "usage": usage})]), "").unwrap();
        assert_eq!(merged.trace.input_tokens, 1104, "{name}");
        assert_eq!(merged.sources[0].assumptions.concat().contains("added to input_tokens"), tokens == 4);
    }
}

#[test]
fn sessions_that_a_gateway_invents_for_each_request_are_ignored() {
    let row =
        |n: u64| json!({"startTime": 1_790_000_000 + 10 * n, "prompt_tokens": 500 + n * 7919 % 3000, "session_id": n});
    let log = lines(&Vec::from_iter((0..200).map(row)));
    let merged = read(&log, "").unwrap();
    assert_eq!(merged.trace.requests, requests(log.replace("session_id", "other"), ""));
    assert!(merged.sources[0].assumptions[1].starts_with("No session has a second request"));
}
