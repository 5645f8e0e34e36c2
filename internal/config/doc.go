// Package config builds a Config from broker.conf, flags, the environment and key=value arguments.
// It reads files only through a function that the caller provides.
//
// # Keys
//
// Each key is a field of one of the structs that Config embeds, named after the key and described
// by these tags:
//
//	key        name in broker.conf
//	default    default value; the same as in Apache RocketMQ 5.5.0 unless doc notes otherwise
//	unit       unit of a number, which is stored unconverted
//	range      "min..max", inclusive; other values are errors, but see lenient.go
//	clamp      "min..max"; other values are clamped, as in Apache, with a warning
//	values     "A|B|C": the valid strings, case-sensitive
//	only       the supported values; others are errors, since ignoring them would be unsafe
//	why        selects the explanation for an unsupported value
//	guard      "yes" for a protection: a misspelled key is an error, and not just unknown
//	traits     "A|B": further properties; see Trait
//	pending    the unimplemented feature that the key controls; reported at startup
//	reload     "yes" if UPDATE_BROKER_CONFIG can change it at run time
//	important  "yes" if -m prints it
//	doc        description for docs/reference/configuration.md
//
// Keys specific to peregrine start with "peregrine.". known.go lists the Apache keys that do not
// apply. Unknown keys are reported and ignored, except that unknown "peregrine." keys are errors.
//
// # Precedence
//
// From highest to lowest: key=value arguments, flags, PEREGRINE_ variables, the file, NAMESRV_ADDR,
// defaults. The file has the syntax of java.util.Properties; lenient.go says which mistakes in it
// are corrected.
//
// After Load and Resolve, a Config is immutable and safe for concurrent use.
package config
