//! Says when the servers of an endpoint belong to different clusters, so that nobody takes one of them for the other.

use std::io::Write as _;
use std::time::Duration;

use kvkeep_client::clusters::ClusterSurvey;

use crate::checks::{Check, Severity};
use crate::failure::{Failure, Outcome};
use crate::output::own_name;
use crate::server::{Server, require_same_cluster};

/// The longest time by which a silent server of the list delays a command that only warns.
const BRIEF_SURVEY: Duration = Duration::from_secs(1);
const ADVICE: &str = "list only the nodes of one cluster in --endpoint (KVKEEP_ENDPOINT). If a node has lost its data folder and begun a \
                      second cluster, start it with an empty folder and --join";

/// Warns on standard error if some servers of the endpoint cannot replace the connected one.
pub async fn warn(server: &Server) {
    let config = server.client.config();
    let survey = ClusterSurvey::take(config, config.deadline.min(BRIEF_SURVEY)).await;
    // Scripts read JSON from standard error, and a list of single servers is no reason to disturb them.
    if survey.has_several_clusters() || survey.is_mixed() && !server.out.json {
        let _ =
            writeln!(std::io::stderr(), "{}: warning: {survey}. This command uses the first that answers", own_name());
    }
}

/// The finding of `doctor`, if there is one.
pub async fn check(server: &Server) -> Option<Check> {
    let survey = survey(server).await;
    survey.is_mixed().then(|| Check::new("endpoint", Severity::Warn, survey.to_string(), ADVICE))
}

/// Fails if the endpoint lists nodes of several clusters, because a backup could then cover the wrong one.
pub async fn require(server: &Server) -> Outcome {
    let survey = survey(server).await;
    if survey.has_several_clusters() {
        return Err(Failure::failed(survey.to_string()).advise(ADVICE));
    }
    Ok(())
}

/// Fails if another cluster answers than the one with which the command began.
pub async fn require_unchanged(server: &Server) -> Outcome {
    server.client.stats(&server.call).await?;
    require_same_cluster(server, &server.client)
}

async fn survey(server: &Server) -> ClusterSurvey {
    let config = server.client.config();
    ClusterSurvey::take(config, config.deadline).await
}
