//! The document around each page: navigation, the banner and the side panel.

use api::error::Failure;
use api::types::Status;
use maud::{DOCTYPE, Html, html};

use super::widgets::explain;
use crate::source::{members, refresh_interval};

/// A tab of the navigation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Page {
    Overview,
    Problems,
    Hosts,
    Networks,
    Services,
    Policies,
    Events,
}

impl Page {
    pub(crate) const ALL: [Self; 7] = [
        Self::Overview,
        Self::Problems,
        Self::Hosts,
        Self::Networks,
        Self::Services,
        Self::Policies,
        Self::Events,
    ];

    /// Its relative URL.
    pub(crate) fn path(self) -> &'static str {
        match self {
            Self::Overview => "./",
            Self::Problems => "problems",
            Self::Hosts => "hosts",
            Self::Networks => "networks",
            Self::Services => "services",
            Self::Policies => "policies",
            Self::Events => "events",
        }
    }
}

/// Renders a whole page. On a refresh, the script updates only the elements `identity`, `banner`
/// and `main`.
pub(crate) fn render(
    page: Page,
    status: Option<&Status>,
    failure: Option<&Failure>,
    content: &Html,
) -> Html {
    let interval = refresh_interval(status.filter(|_| failure.is_none()).map_or(0, members));
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (format!("{page:?}")) " · overlayd" }
                link rel="icon" href="icon.svg";
                link rel="stylesheet" href="dashboard.css";
                script type="module" src="dashboard.js" {}
            }
            body data-refresh-seconds=(interval.as_secs()) {
                a.skip href="#main" { "Skip to content" }
                header.top {
                    span.brand { img src="icon.svg" alt="" width="22" height="22"; "overlayd" }
                    nav aria-label="Pages" {
                        @for tab in Page::ALL {
                            a href=(tab.path()) aria-current=[(tab == page).then_some("page")] {
                                (format!("{tab:?}"))
                            }
                        }
                    }
                    span id="identity" { @if let Some(status) = status { (identity(status)) } }
                    button id="pause" type="button" title="Pause or resume updates" { "Live" }
                }
                div id="banner" role="alert" { @if let Some(failure) = failure { (explain(failure)) } }
                div.columns {
                    main id="main" tabindex="-1" { (content) }
                    aside id="panel" aria-label="Diagnosis" aria-keyshortcuts="d" tabindex="-1" hidden {
                        button id="close" type="button" aria-label="Close the diagnosis" title="Close (Esc)" { "✕" }
                        div id="diagnosis" aria-live="polite" {}
                    }
                }
            }
        }
    }
}

fn identity(status: &Status) -> Html {
    html! {
        @if let Some((cluster, node)) = status.cluster.as_ref().zip(status.node.as_ref()) {
            b { (cluster.name) } " seen from " b { (node.name) } " (" (node.role) ")"
        }
    }
}
