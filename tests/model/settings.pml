/* Reads a model's bounds and rules from the environment, so that one compiled verifier serves all of checks.toml. The model lists them in
 * the macros BOUNDS and RULES. A rule applies unless OMIT names it. */

c_decl {
\#include <stdlib.h>
\#include <string.h>
}

#define DECLARE(name) hidden byte name;
#define READ_BOUND(name) name = getenv(#name) ? atoi(getenv(#name)) : 0;
#define READ_RULE(name) name = !getenv("OMIT") || strcmp(getenv("OMIT"), #name) != 0;
#define read_settings() c_code { BOUNDS(READ_BOUND) RULES(READ_RULE) }

BOUNDS(DECLARE)
RULES(DECLARE)

/* The verifier reports the text of a failed assertion, so each property is asserted through a variable of its name. */
#define require(property, condition) property = (condition); assert(property)
