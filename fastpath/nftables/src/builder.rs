//! Builds a rule from left to right, as `nft` prints it.
//!
//! This file has the comparisons that work on any field. `matches` gives the common ones a name,
//! and `statements` has what a rule does to a packet.

mod matches;
mod statements;

use std::fmt;
use std::sync::Arc;

use crate::field::Field;
use crate::table::{Expression, Rule};
use crate::value::{Pattern, Value};

/// A rule under construction. [`Rule::new`] starts it, and a verdict or [`Self::build`] ends it.
///
/// ```
/// use weft_nftables::Rule;
/// use weft_nftables::ether_type::IPV4;
/// use weft_nftables::field::{IP_DADDR, OIFNAME};
///
/// // ct direction reply accept comment "reply"
/// let reply = Rule::new("reply").ct_reply().accept();
///
/// // ether type ip oifname . ip daddr != @own counter drop comment "misaddressed"
/// let misaddressed = Rule::new("misaddressed")
///     .ether_type(IPV4)
///     .not_in_set([OIFNAME, IP_DADDR], "own")
///     .counter()
///     .drop();
/// ```
///
/// A common match is named after its field: `iifname` compares it, `iifname_not` negates that, and
/// `iifname_in` and `iifname_not_in` look it up in a set. [`Self::eq`], [`Self::ne`],
/// [`Self::in_set`] and [`Self::not_in_set`] do the same for any [`Field`].
///
/// A `key` is one field, or an array of fields to concatenate (`a . b`). All but the first must be
/// header fields or the packet mark.
///
/// **Match the protocol first.** Unlike `nft`, the builder does not add the matches that a header
/// field depends on, because the order of matches decides what a rule costs. The kernel stores only
/// offsets, and `nft` finds a field's name from the earlier matches of the same rule. Without them
/// it prints an integer such as `@nh,128,32`, and cannot load a rule that looks this up among
/// addresses.
#[derive(Debug, Clone)]
#[must_use]
pub struct RuleBuilder {
    expressions: Vec<Expression>,
    comment: Arc<str>,
}

impl Rule {
    /// Starts a rule with this comment.
    #[expect(clippy::new_ret_no_self, reason = "the verdict returns the rule")]
    pub fn new(comment: impl fmt::Display) -> RuleBuilder {
        RuleBuilder {
            expressions: Vec::new(),
            comment: comment.to_string().into(),
        }
    }
}

impl RuleBuilder {
    /// Returns the comment of the rule.
    pub fn comment(&self) -> &str {
        &self.comment
    }

    /// Appends a part that several rules share.
    pub fn with(self, part: impl FnOnce(Self) -> Self) -> Self {
        part(self)
    }

    /// Ends a rule without a verdict. The packet continues with the next rule.
    pub fn build(self) -> Rule {
        Rule {
            expressions: self.expressions.into(),
            comment: self.comment,
        }
    }

    fn push(mut self, expression: Expression) -> Self {
        self.expressions.push(expression);
        self
    }

    fn load(mut self, key: impl AsRef<[Field]>) -> Self {
        let mut at = 0;
        for field in key.as_ref() {
            self.expressions.push(field.load_at(at));
            at += field.width();
        }
        self
    }

    fn load_masked(self, field: Field, mask: Option<Vec<u8>>) -> Self {
        match mask {
            Some(mask) => self.load(field).push(Expression::Masked(mask)),
            None => self.load(field),
        }
    }
}

/// Comparisons of any field.
impl RuleBuilder {
    /// `<field> <pattern>`
    pub fn eq(self, field: Field, pattern: impl Pattern) -> Self {
        let (mask, value) = pattern.mask_and_value();
        self.load_masked(field, mask).push(Expression::Is(value))
    }

    /// `<field> != <pattern>`
    pub fn ne(self, field: Field, pattern: impl Pattern) -> Self {
        let (mask, value) = pattern.mask_and_value();
        self.load_masked(field, mask).push(Expression::IsNot(value))
    }

    /// `<field> >= <value>`, for a field in network byte order.
    pub fn ge(self, field: Field, value: impl Value) -> Self {
        self.load(field)
            .push(Expression::AtLeast(value.into_bytes()))
    }

    /// `<field> <= <value>`, for a field in network byte order.
    pub fn le(self, field: Field, value: impl Value) -> Self {
        self.load(field)
            .push(Expression::AtMost(value.into_bytes()))
    }

    /// `<field> <first>-<last>`, for a field in network byte order.
    pub fn between<V: Value>(self, field: Field, first: V, last: V) -> Self {
        self.ge(field, first)
            .push(Expression::AtMost(last.into_bytes()))
    }

    /// `<field> & <mask> == <value>`
    pub fn bits_eq<V: Value>(self, field: Field, mask: V, value: V) -> Self {
        self.load_masked(field, Some(mask.into_bytes()))
            .push(Expression::Is(value.into_bytes()))
    }

    /// `<field> & <mask> != <value>`
    pub fn bits_ne<V: Value>(self, field: Field, mask: V, value: V) -> Self {
        self.load_masked(field, Some(mask.into_bytes()))
            .push(Expression::IsNot(value.into_bytes()))
    }

    /// `<field> "<prefix>*"` for an interface name, or `<field> <prefix>/<bits>` for an address.
    pub fn starts_with(self, field: Field, prefix: impl AsRef<[u8]>) -> Self {
        let prefix = prefix.as_ref();
        self.load_prefix(field, prefix)
            .push(Expression::Is(prefix.to_vec()))
    }

    /// `<field> != "<prefix>*"`
    pub fn not_starts_with(self, field: Field, prefix: impl AsRef<[u8]>) -> Self {
        let prefix = prefix.as_ref();
        self.load_prefix(field, prefix)
            .push(Expression::IsNot(prefix.to_vec()))
    }

    /// `<key> @<set>`
    pub fn in_set(self, key: impl AsRef<[Field]>, set: &str) -> Self {
        self.load(key).push(Expression::In(set.to_owned()))
    }

    /// `<key> != @<set>`
    pub fn not_in_set(self, key: impl AsRef<[Field]>, set: &str) -> Self {
        self.load(key).push(Expression::NotIn(set.to_owned()))
    }

    /// `<field> & <mask> != @<set>`
    pub fn bits_not_in_set(self, field: Field, mask: impl Value, set: &str) -> Self {
        self.load_masked(field, Some(mask.into_bytes()))
            .push(Expression::NotIn(set.to_owned()))
    }

    /// Loads as much of a field as `prefix` covers. Metadata can only be loaded whole, but a
    /// comparison reads no more bytes than its operand has.
    fn load_prefix(self, field: Field, prefix: &[u8]) -> Self {
        if field.is_in_header() {
            self.load(field.first(u32::try_from(prefix.len()).unwrap_or(u32::MAX)))
        } else {
            self.load(field)
        }
    }
}
