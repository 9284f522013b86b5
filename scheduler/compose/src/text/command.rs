//! Splits a `command` or an `entrypoint` that is written as one text. No shell runs it, and the
//! rules are not quite those of a shell.

use crate::error::{Result, invalid};

pub(crate) struct Words {
    pub(crate) argv: Vec<String>,
    /// The operator of a shell at which the text was cut off.
    pub(crate) cut_at: Option<char>,
}

pub(crate) fn split_command(text: &str) -> Result<Words> {
    let faulty = || {
        invalid(format!(
            "{text:.200} has an open quote or a stray parenthesis"
        ))
    };
    let (mut argv, mut word, mut cut_at) = (Vec::new(), None::<String>, None);
    // The character that ends the present quotation.
    let mut closer = None;
    let mut characters = text.chars();
    while let Some(next) = characters.next() {
        let kept = match (closer, next) {
            (Some('\''), '\'') | (Some('"'), '"') => {
                closer = None;
                None
            }
            (Some('\''), _) => Some(next),
            (Some('`' | ')'), '\\') => {
                word.get_or_insert_default().push(next);
                characters.next()
            }
            (_, '\\') => match characters.next() {
                Some('n') => Some('\n'),
                Some('t') => Some('\t'),
                None => return faulty(),
                escaped => escaped,
            },
            (Some(')'), '(') => return faulty(),
            (Some(end), _) => {
                closer = closer.filter(|_| next != end);
                Some(next)
            }
            (None, ' ' | '\t' | '\r' | '\n') => {
                argv.extend(word.take());
                continue;
            }
            (None, '\'' | '"' | '`') => {
                closer = Some(next);
                Some(next).filter(|quote| *quote == '`')
            }
            (None, '(') if word.as_ref().is_some_and(|word| word.ends_with('$')) => {
                closer = Some(')');
                Some(next)
            }
            (None, '(' | ')') => return faulty(),
            (None, ';' | '&' | '|' | '<' | '>') => {
                // In `2>file`, the number belongs to the operator.
                word.take_if(|w| next == '>' && w.bytes().all(|b| b.is_ascii_digit()));
                cut_at = Some(next);
                break;
            }
            (None, _) => Some(next),
        };
        word.get_or_insert_default().extend(kept);
    }
    if closer.is_some() {
        return faulty();
    }
    argv.extend(word);
    Ok(Words { argv, cut_at })
}
