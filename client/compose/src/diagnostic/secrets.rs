//! Keeps the values of variables out of diagnostics. Any of them may be a secret.
//!
//! Interpolation records each value that it builds from variables. Diagnostics may then quote any
//! text, because a final pass replaces text from variables with its template (`${PORT}:80`). A
//! diagnostic is compared word by word only with the values at or below its own locations in the
//! YAML tree, so that a short value such as `80` does not change unrelated messages.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{Diagnostic, Place};

/// A value that contains text from variables.
#[derive(Debug)]
pub(crate) struct Substitution {
    /// `None` for a variable that is read directly.
    pub(crate) place: Option<Place>,
    pub(crate) template: String,
    pub(crate) text: String,
    /// The parts of `text` that came from variables, in order, with the variables' names.
    pub(crate) values: Vec<(String, Range<usize>)>,
    /// Whether it is a label or part of a health check.
    pub(crate) is_free_text: bool,
}

/// The substitutions in all files.
#[derive(Debug, Default)]
pub(crate) struct Secrets {
    pub(crate) substitutions: Vec<Substitution>,
    /// The names of services, networks and variables. They are written in the Compose files, so
    /// messages may quote them.
    pub(crate) names: BTreeSet<String>,
    /// Ranges of `substitutions`, by the place of a key or value that contains them.
    by_place: BTreeMap<Option<Place>, Vec<Range<usize>>>,
}

impl Secrets {
    pub(crate) fn count(&self) -> usize {
        self.substitutions.len()
    }

    pub(crate) fn add(&mut self, substitution: Substitution) {
        self.names.extend(substitution.values.iter().map(|(name, _)| name.clone()));
        self.substitutions.push(substitution);
    }

    /// Records that the substitutions from number `first` on are at or below `place`.
    pub(crate) fn locate(&mut self, first: usize, place: &Place) {
        let range = first..self.count();
        if !range.is_empty() {
            self.by_place.entry(Some(place.clone())).or_default().push(range);
        }
    }

    /// Records a variable that diagnostics without a place may quote.
    pub(crate) fn add_variable(&mut self, name: &str, value: &str) {
        let range = self.count()..self.count() + 1;
        self.by_place.entry(None).or_default().push(range);
        self.add(Substitution {
            place: None,
            template: format!("${{{name}}}"),
            text: value.to_owned(),
            values: vec![(name.to_owned(), 0..value.len())],
            is_free_text: false,
        });
    }

    /// Replaces text from variables in the diagnostics, and shortens long quotations.
    pub(super) fn redact(&self, diagnostics: &mut [Diagnostic]) {
        if diagnostics.is_empty() {
            return;
        }
        let distinctive = self.substitutions.iter().filter(|s| is_distinctive(&s.text));
        let anywhere = distinctive.map(|s| (s.text.to_lowercase(), s.template.as_str())).collect();
        let mut indexes = BTreeMap::new();
        for diagnostic in diagnostics {
            let related = diagnostic.related.as_ref().map(|(place, _)| Some(place.clone()));
            let places: Vec<_> = [diagnostic.place.clone()].into_iter().chain(related).collect();
            for place in &places {
                indexes.entry(place.clone()).or_insert_with(|| self.index(place));
            }
            let near = places.iter().map(|place| &indexes[place]).collect();
            Redactor { near, anywhere: &anywhere, names: &self.names }.diagnostic(diagnostic);
        }
    }

    fn index(&self, place: &Option<Place>) -> Index<'_> {
        let ranges = self.by_place.get(place).into_iter().flatten();
        let numbers: BTreeSet<usize> = ranges.cloned().flatten().collect();
        let mut index = Index::default();
        for substitution in numbers.into_iter().map(|number| &self.substitutions[number]) {
            index.add(substitution);
            index.is_exact |= substitution.place == *place;
        }
        index
    }
}

/// The text from variables at or below one place, in lower case.
#[derive(Default)]
struct Index<'a> {
    /// Templates, keyed by the letters and digits of their expanded text, so that a normalised name
    /// still matches.
    templates: BTreeMap<String, &'a str>,
    /// Variable names, by value.
    values: BTreeMap<String, &'a str>,
    /// Variable names, keyed by each word that contains text from the variable.
    words: BTreeMap<String, &'a str>,
    /// Whether a value contains a quotation mark, so that a message's quotations cannot be
    /// delimited.
    has_quotes: bool,
    /// Whether the place is that of an interpolated value.
    is_exact: bool,
}

impl<'a> Index<'a> {
    fn add(&mut self, Substitution { template, text, values, .. }: &'a Substitution) {
        self.templates.insert(squashed(text), template);
        self.has_quotes |= text.contains(QUOTES);
        for (name, range) in values {
            self.values.insert(text[range.clone()].to_lowercase(), name);
        }
        let mut values = values.iter().peekable();
        for word in words(text) {
            let start = word.as_ptr().addr() - text.as_ptr().addr();
            while values.next_if(|(_, range)| range.end <= start).is_some() {}
            if let Some((name, _)) = values.peek().filter(|(_, r)| r.start < start + word.len()) {
                self.words.insert(word.to_lowercase(), name);
            }
        }
    }
}

struct Redactor<'a> {
    near: Vec<&'a Index<'a>>,
    /// Templates, keyed by their expanded text, if that text is unlikely to appear in a message by
    /// chance.
    anywhere: &'a BTreeMap<String, &'a str>,
    names: &'a BTreeSet<String>,
}

impl Redactor<'_> {
    fn diagnostic(&self, diagnostic: &mut Diagnostic) {
        diagnostic.message = self.text(&diagnostic.message, true);
        if let Some((_, what)) = &mut diagnostic.related {
            *what = self.text(what, true);
        }
        // Drop a hint that quotes a variable's value or corrects its spelling. It would reveal the
        // value, and is useless once redacted. Unquoted text in a hint is only an example, and is
        // not checked.
        diagnostic.hint = diagnostic.hint.take().filter(|hint| {
            let is_correction = self.near[0].is_exact && hint.starts_with("did you mean");
            !is_correction && self.text(hint, false) == *hint
        });
    }

    fn text(&self, mut rest: &str, with_unquoted: bool) -> String {
        let mut result = String::new();
        while !rest.is_empty() {
            let after = if let Some((quote, inner, after)) = quotation(rest) {
                result.push(quote);
                result += &shortened(self.quoted(inner).as_deref().unwrap_or(inner));
                result.push(quote);
                after
            } else {
                // Take the next token, or else one separator character.
                let first = rest.chars().next().map_or(0, char::len_utf8);
                let end = rest.find([' ', '(', ')', ',']).unwrap_or(rest.len());
                let token = rest[..end].trim_end_matches([':', ';', '.']);
                let (token, after) = rest.split_at(token.len().max(first));
                let replacement = with_unquoted.then(|| self.unquoted(token)).flatten();
                result += &shortened(replacement.as_deref().unwrap_or(token));
                after
            };
            rest = after;
        }
        result
    }

    fn quoted(&self, text: &str) -> Option<String> {
        if self.names.contains(text) {
            return None;
        }
        let lower = text.to_lowercase();
        let squashed = squashed(text);
        let whole = self.near.iter().find_map(|index| index.templates.get(&squashed));
        let whole = whole.or_else(|| self.anywhere.get(&lower));
        let part = self.near.iter().find_map(|index| {
            index
                .values
                .get(&lower)
                .or_else(|| words(text).find_map(|w| index.words.get(&w.to_lowercase())))
        });
        whole.map(|template| (*template).to_owned()).or(part.map(|name| format!("${{{name}}}")))
    }

    /// Outside quotations, only a whole value, a number or an unusual word is replaced: the rest is
    /// the message's own prose.
    fn unquoted(&self, token: &str) -> Option<String> {
        let lower = token.to_lowercase();
        let is_number = |text: &str| text.len() > 1 && text.contains(|c: char| c.is_ascii_digit());
        let part = self.near.iter().find_map(|index| {
            let is_suspect =
                |word: &String| index.has_quotes || is_number(word) || is_distinctive(word);
            let value = index.values.get(&lower).filter(|_| lower.len() > 4 || is_number(&lower));
            value.or_else(|| {
                words(token)
                    .map(str::to_lowercase)
                    .filter(is_suspect)
                    .find_map(|w| index.words.get(&w))
            })
        });
        let whole = self.anywhere.get(&lower).map(|template| (*template).to_owned());
        whole.or(part.map(|name| format!("${{{name}}}")))
    }
}

/// Splits text that starts with a quotation into the quotation mark, the quoted text and the rest.
fn quotation(text: &str) -> Option<(char, &str, &str)> {
    let quote = text.chars().next().filter(|first| QUOTES.contains(first))?;
    let inner = &text[1..];
    let ends = |at: &usize| inner[at + 1..].chars().next().is_none_or(|c| " :,;.?)".contains(c));
    let end = inner.match_indices(quote).map(|(at, _)| at).find(ends).unwrap_or(inner.len());
    Some((quote, &inner[..end], inner.get(end + 1..).unwrap_or_default()))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty())
}

/// The letters and digits in lower case, or all of the text if it has none.
fn squashed(text: &str) -> String {
    let squashed: String = words(&text.to_lowercase()).collect();
    if squashed.is_empty() { text.to_owned() } else { squashed }
}

/// Whether the text is neither a short number nor an ordinary word.
fn is_distinctive(text: &str) -> bool {
    text.len() >= 14 || text.len() >= 6 && !text.bytes().all(|byte| byte.is_ascii_lowercase())
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MAX_QUOTED) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

const QUOTES: [char; 2] = ['`', '"'];
/// The longest quotation, in characters.
const MAX_QUOTED: usize = 256;
