/* The smallest module without which a server cannot load a snapshot: like those of Redis 8, it saves data of its own in each one. */
#include <stdint.h>

#define BEFORE_KEYS 1

struct type_methods {
    uint64_t version;
    void *unused[6];
    int (*aux_load)(void *io, int encoding, int when);
    void (*aux_save)(void *io, int when);
    int aux_save_triggers;
};

static int aux_load(void *io, int encoding, int when) { return 0; }
static void aux_save(void *io, int when) {}

int RedisModule_OnLoad(void *context) {
    int (*get_api)(const char *, void *) = *(void **)context;
    void (*set_attributes)(void *, const char *, int, int);
    void *(*create_type)(void *, const char *, int, struct type_methods *);
    struct type_methods methods = {2, {0}, aux_load, aux_save, BEFORE_KEYS};
    get_api("RedisModule_SetModuleAttribs", &set_attributes);
    get_api("RedisModule_CreateDataType", &create_type);
    set_attributes(context, "test", 1, 1);
    return create_type(context, "test-type", 0, &methods) == 0;
}
