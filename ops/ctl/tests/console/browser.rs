//! A headless Chromium that a test controls through ChromeDriver (WebDriver).

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use kvkeep_tests::http;
use kvkeep_waiting::eventually_blocking;
use serde_json::{Value, json};

/// A browser with one page. Dropping it ends the browser.
pub struct Browser {
    driver: Child,
    address: String,
    session: String,
}

impl Browser {
    pub fn start() -> Self {
        let mut driver = Command::new("chromedriver")
            .arg("--port=0")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("chromedriver can be run");
        let mut output = BufReader::new(driver.stdout.take().expect("stdout is a pipe")).lines().map_while(Result::ok);
        let port = output.find_map(|line| {
            line.split_once("successfully on port ").map(|(_, port)| port.trim_end_matches('.').to_owned())
        });
        // ChromeDriver must not wait for a reader of its output.
        std::thread::spawn(move || output.for_each(drop));
        let address = format!("127.0.0.1:{}", port.expect("chromedriver prints its port"));
        let mut browser = Self { driver, address, session: String::new() };
        let mut args =
            vec!["--headless", "--disable-background-networking", "--disable-component-update", "--disable-sync"];
        // Chromium has no sandbox for root.
        args.extend(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        let capabilities = json!({ "browserName": "chrome", "goog:chromeOptions": { "args": args } });
        let session = browser.post("", json!({ "capabilities": { "alwaysMatch": capabilities } }));
        browser.session = format!("/{}", session["sessionId"].as_str().expect("a session"));
        browser
    }

    fn post(&self, command: &str, body: Value) -> Value {
        let path = format!("/session{}{command}", self.session);
        let reply = http::request(&self.address, "POST", &path, &[], &body.to_string()).expect("chromedriver replies");
        assert_eq!(reply.status, 200, "{command}: {}", reply.body);
        serde_json::from_str::<Value>(&reply.body).expect("JSON")["value"].take()
    }

    pub fn open(&self, url: &str) {
        self.post("/url", json!({ "url": url }));
    }

    /// Runs a function body in the page, and returns its result.
    pub fn run(&self, script: &str) -> Value {
        self.post("/execute/sync", json!({ "script": script, "args": [] }))
    }

    /// Waits until the element with this id shows a text.
    pub fn wait_for(&self, id: &str, text: &str) {
        eventually_blocking(&format!("#{id} shows {text:?}"), || {
            let shown = self.run(&format!("return document.getElementById('{id}').innerText"));
            if shown.as_str().is_some_and(|shown| shown.contains(text)) { Ok(()) } else { Err(shown) }
        });
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // This also ends Chromium.
        let _ = http::request(&self.address, "DELETE", &format!("/session{}", self.session), &[], "");
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
