use proptest::prelude::*;

use super::*;
use crate::environment_file::format as format_variables;

/// Returns the value of `A` in a text that follows the line `B=b`.
fn value(text: &str) -> Result<String, Refusal> {
    let parsed = parse(&format!("B=b\n{text}")).map_err(|line| line.refusal)?;
    Ok(parsed.variables["A"].clone())
}

#[test]
fn usual_syntax_is_read() {
    for (text, expected) in [
        ("export A = two words ", "two words"),
        ("export\tA=a", "a"),
        ("A=a${B:+c}${B-d}", "acb"),
        ("A=false  # true in development", "false"),
        ("A= # none", ""),
        ("A=\"v\" # say \"hi\"", "v"),
        ("A='v' #note", "v"),
        ("A=\"${B}\"", "b"),
        ("A=${B}/${C:-c} # costs $little", "b/c"),
        ("A=\"one \n\n# two\n\\\"${B}\\\"\"\nC=c", "one \n\n# two\n\"b\""),
        ("A='{\n\"$a\": \"\\\\\"\n}'", "{\n\"$a\": \"\\\\\"\n}"),
        (r#"A="-----BEGIN KEY-----\nabc\n""#, "-----BEGIN KEY-----\nabc\n"),
        ("A=\"${N:-App} <a@b.c>\"", "App <a@b.c>"),
        ("A=db://${U:-u}:${P:-p}@${H:-h}.example/${D:-d}?s=${S:-s}", "db://u:p@h.example/d?s=s"),
        ("A=/log/${N:-app}.log", "/log/app.log"),
        ("A=${C:-${D:-d}},${E:-e}", "d,e"),
        ("A=pa#ss$1$", "pa#ss$1$"),
        (r"A=C:\new", r"C:\new"),
        (r"A='$2y$10$abc #\\${B}\'", r"$2y$10$abc #\\${B}\"),
        ("A='it's $B'", "it's $B"),
        ("A=1\nA=2", "2"),
        // The refusals suggest these forms.
        ("A='one #two'", "one #two"),
        ("A='ab${x+y}cd'", "ab${x+y}cd"),
        ("C=\nA=v${C:-1}", "v1"),
        (r"A='one\ntwo'", r"one\ntwo"),
        (r#"A="one\ntwo\$B" # escaped"#, "one\ntwo$B"),
        (r#"A="it\\'s" # escaped"#, r"it\'s"),
    ] {
        assert_eq!(value(text).as_deref(), Ok(expected), "{text}");
    }
}

#[test]
fn ambiguous_or_invalid_assignment_is_refused() {
    for (text, refusal) in [
        ("A=pa$word", Refusal::Dollar),
        ("A=$B", Refusal::Dollar),
        ("A=\"pa$$\" # note", Refusal::Dollar),
        ("A=\"one\n$two\"", Refusal::Dollar),
        ("A=pa${ss", Refusal::Dollar),
        ("A=${PATH}", Refusal::UnsetReference),
        ("A=${C:?}", Refusal::UnsetReference),
        ("A=ab${x+y}cd", Refusal::UnsetReference),
        ("A=${X+y}", Refusal::UnsetReference),
        ("A=${X:+y}", Refusal::UnsetReference),
        ("A=${X-y}", Refusal::UnsetReference),
        ("A=${X?y}", Refusal::UnsetReference),
        ("A=${x:-y}", Refusal::UnsetReference),
        ("A=ab${X:-y}", Refusal::UnsetReference),
        ("A=pw-${X:-y}-z", Refusal::UnsetReference),
        ("A=a!${X:-y}!b", Refusal::UnsetReference),
        ("A=pw@${X:-y}", Refusal::UnsetReference),
        ("A=db://u:pw-${X:-y}@h", Refusal::UnsetReference),
        ("A=\"${X:-y}cd\" # note", Refusal::UnsetReference),
        ("A=${C:-${x+y}}", Refusal::UnsetReference),
        ("export\tA=pass #word", Refusal::Hash),
        ("A=pass #word", Refusal::Hash),
        ("A=# word", Refusal::Hash),
        ("A=\"pa\"#ss\"", Refusal::Hash),
        ("A=it's # note", Refusal::Hash),
        ("A=it's\t# note", Refusal::Hash),
        (r#"A="one\ntwo""#, Refusal::Backslash),
        (r"A=pa\\", Refusal::Backslash),
        (r"A=pa\\ # note", Refusal::Backslash),
        (r"A='it\'s'", Refusal::EscapedQuote),
        ("A=\"one\nC=c", Refusal::OpenQuote),
        ("A=\"one\nC=\"c\"", Refusal::TextAfterQuote),
        ("A", Refusal::NoAssignment),
        ("1.A=a", Refusal::NoAssignment),
        ("A=a\0", Refusal::ZeroByte),
        (format!("A={}{}", "${C:-".repeat(9000), "}".repeat(9000)).as_str(), Refusal::TooLarge),
    ] {
        assert_eq!(parse(&format!("B=b\n\n{text}")).unwrap_err(), RefusedLine { number: 3, refusal }, "{text}");
    }

    assert_eq!(value(&"B=${B}${B}\n".repeat(64)), Err(Refusal::TooLarge));
}

#[test]
fn interpreted_lines_are_listed_in_order_unless_overridden() {
    let parsed = parse("Z=1 # a\nM=1 # b\nA=1 # c\nM=2\nexport\tB=1").unwrap();
    assert_eq!(parsed.interpreted.iter().map(|interpreted| interpreted.line).collect::<Vec<_>>(), [1, 3]);
}

/// The `.json` files have the values that phpdotenv, Ruby's dotenv and Docker Compose give.
#[test]
fn templates_get_the_values_of_their_own_readers() {
    for name in ["laravel", "mastodon", "compose"] {
        let path = format!("{}/../../tests/fixtures/dotenv/{name}", env!("CARGO_MANIFEST_DIR"));
        let read = |extension| std::fs::read_to_string(format!("{path}.{extension}")).unwrap();
        let expected: Variables = serde_json::from_str(&read("json")).unwrap();
        assert_eq!(parse(&read("env")).unwrap().variables, expected, "{name}");
    }
}

/// Returns the value that the frameworks give the text after an `=`, or `None` if it is invalid. `B` is `b`.
///
/// This follows the documentation of Docker Compose, and does not use the library.
fn framework_value(source: &str) -> Option<String> {
    let trimmed = source.trim();
    if let Some(quoted) = trimmed.strip_prefix('\'') {
        return Some(quoted.split_once('\'')?.0.to_owned());
    }

    let quoted = trimmed.strip_prefix('"');
    let mut rest = quoted.or_else(|| source.split(" #").next().map(str::trim))?;
    let mut value = String::new();
    loop {
        let (length, text) = match rest.as_bytes() {
            [] => return quoted.is_none().then_some(value),
            [b'"', ..] if quoted.is_some() => return Some(value),
            [b'\\', b'n', ..] if quoted.is_some() => (2, "\n"),
            [b'\\', b'\\' | b'"' | b'\'' | b'$', ..] if quoted.is_some() => (2, &rest[1..2]),
            [b'$', b'$', ..] => (2, "$"),
            [b'$', b'{', b'B', b'}', ..] => (4, "b"),
            [b'$', b'{' | b'B' | b'n', ..] => return None,
            _ => (1, &rest[..1]),
        };
        value += text;
        rest = &rest[length..];
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn value_is_the_literal_one_or_that_of_the_frameworks(
        quote in "['\"]?",
        content in r#"([Bn1 #$\\'"{}]|\$\{B\}| # ){0,6}"#,
        end in "( # n| #n|#| )?",
    ) {
        let source = format!("{quote}{content}{quote}{end}");
        let line = format!("A={source}");
        let literal = literal_variable(&line).map(|(_, value)| value);

        if let Ok(value) = value(&line) {
            let readings = [literal, framework_value(&source)];
            prop_assert!(readings.contains(&Some(value.clone())), "{line} gives {value:?}, not {readings:?}");
        }
    }

    #[test]
    fn password_is_kept_or_refused(password in r"[a-z1]{1,2}([#$]|\$\{[xX1]:?[-+?=]?y?\}|[a-z1{}+?:-]){1,4}[a-z1]") {
        if let Ok(value) = value(&format!("A={password}")) {
            prop_assert_eq!(&value, &password);
        }
        prop_assert_eq!(value(&format!("A='{password}'")), Ok(password));
    }

    #[test]
    fn stored_value_is_read_back(value in r#"([a #$\\'"\n\r\tü\x{85}]| # JSON){0,8}"#) {
        let stored = format_variables([("A", value.as_str())]);
        prop_assert_eq!(scrimp_sys::text::hidden_line_ending(&stored), None);
        prop_assert_eq!(parse_variables(&stored), Ok(vec![("A".to_owned(), value)]));
    }

    #[test]
    fn parser_never_panics(text in r#"(A=|[Aü #$\\'"{}:\n\r=-]){0,20}"#) {
        let _ = parse(&text);
    }
}
