/* A stand-in for libnvidia-ml.so.1: it answers what a small text file (INFCTL_NVML_STUB) says, read again when it
 * changes. Lines: `count N`, `driver TEXT`, `init CODE`, `ret FUNCTION CODE`, `sleep FUNCTION MS`, `notsupported all`,
 * `wait CODE`, `early 1`, `poll MS` (how often a wait looks for events; a real one costs less than ours), `gpu N KEY
 * VALUE...` and `event GPU TYPE DATA COUNT` (each delivered COUNT times in the life of a process). A symbol is left out
 * by building with -DnvmlName=left_out. `gpu N fail FUNCTION CODE` fails one call, `gpu N field ID CODE VALUE` sets a
 * field (of link 1, if it is per link), and `gpu N instance M` makes the unlisted GPU M a MIG instance of N. */
#define _GNU_SOURCE
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>

typedef unsigned int uint;
typedef unsigned long long u64;
#define MOST 128
#define EVENTS 256
#define RULES 64

typedef struct {
    char uuid[96], pci[32], name[64];
    int ret, action, action_ret, owners, epoch; /* a handle is of one epoch, and in another one the GPU is lost to it */
    uint rows[4], state, mask, links, up, width, width_max, temperature, power, mig, persistence, inforom;
    u64 ecc[4], total, used, clocks, retired[3], replays, link_errors;
    uint status, summary, fabric_version, ecc_mode, power_limit, slowdown, numa; /* numa: 0 for none */
    uint utilization;
    uint pid[16], instance[8], instances, fails, fields;
    u64 memory[16];
    struct { char function[64]; int ret; } fail[32];
    struct { uint id, ret; u64 value; } field[24];
} Gpu;
typedef struct { char function[64]; int ret, sleep_ms; } Rule;
typedef struct { int gpu; u64 type, data, count; } Event;
typedef struct { char fill[16]; } Slot;

/* A lower `count` takes effect when it is next asked for. Otherwise the rest of a sample would find its GPUs lost. */
static int reported_count;
static struct {
    char driver[80], library[80];
    int count, init, unsupported, wait, early, poll, rules, events;
    Gpu gpu[MOST];
    Rule rule[RULES];
    Event event[EVENTS];
} now;
static Slot slots[MOST * 8];
static u64 delivered[EVENTS];
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct stat seen;

static void pause_ms(int ms) {
    struct timespec left = {ms / 1000, (ms % 1000) * 1000000L};
    while (nanosleep(&left, &left)) {}
}

static void default_gpu(int i) {
    Gpu *g = &now.gpu[i];
    memset(g, 0, sizeof *g);
    snprintf(g->uuid, sizeof g->uuid, "GPU-00000000-0000-0000-0000-%012d", i);
    snprintf(g->pci, sizeof g->pci, "00000000:%02X:00.0", 0x10 + i);
    strcpy(g->name, "NVIDIA Stand-in");
    g->total = 80ULL << 30, g->used = 1ULL << 30;
    g->links = 18, g->up = 18, g->width = 16, g->width_max = 16, g->temperature = 40, g->power = 70000;
    g->state = 3, g->mask = 0xaa, g->persistence = 1, g->clocks = 1;
    g->fabric_version = 3, g->ecc_mode = 1, g->power_limit = 700000, g->slowdown = 87;
}

static void gpu_line(char *rest) {
    int i = -1, read = 0;
    char key[32] = "";
    if (sscanf(rest, "%d %31s %n", &i, key, &read) < 2 || i < 0 || i >= MOST) return;
    Gpu *g = &now.gpu[i];
    char *value = rest + read;
#define TEXT(k) if (!strcmp(key, #k)) snprintf(g->k, sizeof g->k, "%s", value)
#define NUMBER(k) if (!strcmp(key, #k)) g->k = strtoull(value, 0, 0)
    TEXT(uuid); TEXT(pci); TEXT(name);
    NUMBER(ret); NUMBER(action); NUMBER(action_ret); NUMBER(total); NUMBER(used); NUMBER(clocks); NUMBER(state);
    NUMBER(mask); NUMBER(links); NUMBER(up); NUMBER(width); NUMBER(width_max); NUMBER(temperature); NUMBER(power);
    NUMBER(mig); NUMBER(persistence); NUMBER(inforom); NUMBER(replays); NUMBER(link_errors); NUMBER(epoch);
    NUMBER(status); NUMBER(summary); NUMBER(fabric_version); NUMBER(ecc_mode); NUMBER(power_limit); NUMBER(slowdown);
    NUMBER(numa); NUMBER(utilization);
    if (!strcmp(key, "instance") && g->instances < 8) g->instances += sscanf(value, "%u", &g->instance[g->instances]) == 1;
    if (!strcmp(key, "fail") && g->fails < 32)
        g->fails += sscanf(value, "%63s %d", g->fail[g->fails].function, &g->fail[g->fails].ret) == 2;
    if (!strcmp(key, "field") && g->fields < 24) {
        uint n = g->fields;
        g->fields += sscanf(value, "%u %u %llu", &g->field[n].id, &g->field[n].ret, &g->field[n].value) == 3;
    }
    if (!strcmp(key, "rows")) sscanf(value, "%u %u %u %u", &g->rows[0], &g->rows[1], &g->rows[2], &g->rows[3]);
    if (!strcmp(key, "ecc")) sscanf(value, "%llu %llu %llu %llu", &g->ecc[0], &g->ecc[1], &g->ecc[2], &g->ecc[3]);
    if (!strcmp(key, "retired")) sscanf(value, "%llu %llu %llu", &g->retired[0], &g->retired[1], &g->retired[2]);
    if (!strcmp(key, "owner") && g->owners < 16)
        g->owners += sscanf(value, "%u %llu", &g->pid[g->owners], &g->memory[g->owners]) == 2;
}

static void read_scenario(void) {
    const char *path = getenv("INFCTL_NVML_STUB");
    struct stat s;
    if (!path || stat(path, &s)) return;
    if (s.st_ino == seen.st_ino && s.st_size == seen.st_size && !memcmp(&s.st_mtim, &seen.st_mtim, sizeof s.st_mtim))
        return;
    FILE *file = fopen(path, "r");
    if (!file) return;
    seen = s;
    memset(&now, 0, sizeof now);
    strcpy(now.driver, "595.45.04");
    strcpy(now.library, "13.595.45.04");
    for (int i = 0; i < MOST; i++) default_gpu(i);
    char line[512];
    while (fgets(line, sizeof line, file)) {
        line[strcspn(line, "\n")] = 0;
        char word[32] = "", function[64] = "";
        int read = 0, number = 0;
        if (sscanf(line, "%31s %n", word, &read) < 1) continue;
        char *rest = line + read;
        if (!strcmp(word, "gpu")) gpu_line(rest);
        else if (!strcmp(word, "count")) now.count = atoi(rest);
        else if (!strcmp(word, "driver")) snprintf(now.driver, sizeof now.driver, "%s", rest);
        else if (!strcmp(word, "library")) snprintf(now.library, sizeof now.library, "%s", rest);
        else if (!strcmp(word, "init")) now.init = atoi(rest);
        else if (!strcmp(word, "notsupported")) now.unsupported = 1;
        else if (!strcmp(word, "wait")) now.wait = atoi(rest);
        else if (!strcmp(word, "poll")) now.poll = atoi(rest);
        else if (!strcmp(word, "early")) now.early = atoi(rest);
        else if (!strcmp(word, "event") && now.events < EVENTS) {
            Event *e = &now.event[now.events];
            now.events += sscanf(rest, "%d %lli %lli %lli", &e->gpu, (long long *)&e->type, (long long *)&e->data,
                                 (long long *)&e->count) == 4;
        } else if (now.rules < RULES && sscanf(rest, "%63s %d", function, &number) == 2) {
            Rule *r = &now.rule[now.rules++];
            strcpy(r->function, function);
            *(!strcmp(word, "sleep") ? &r->sleep_ms : &r->ret) = number;
        }
    }
    fclose(file);
}

/* Sleeps what the scenario says for `function`; its return code, else that of the GPU behind `device`. */
static int enter(const char *function, void *device, Gpu *copy, int identity) {
    int ret = 0, sleep_ms = 0, at = device ? (int)((Slot *)device - slots) : -1, i = at % MOST;
    pthread_mutex_lock(&lock);
    read_scenario();
    if (at >= 0) {
        *copy = now.gpu[i];
        int gone = (i >= now.count && i >= reported_count && i < MOST / 2) || at / MOST != copy->epoch % 8;
        ret = copy->ret ? copy->ret : now.unsupported && !identity ? 3 : gone ? 15 : 0;
        for (uint f = 0; f < copy->fails; f++)
            if (!strcmp(copy->fail[f].function, function)) ret = copy->fail[f].ret;
    }
    for (int r = 0; r < now.rules; r++)
        if (!strcmp(now.rule[r].function, function)) {
            if (now.rule[r].ret) ret = now.rule[r].ret;
            sleep_ms += now.rule[r].sleep_ms;
        }
    pthread_mutex_unlock(&lock);
    if (sleep_ms) pause_ms(sleep_ms);
    return ret;
}

#define OPEN(identity) \
    Gpu g = {0}; \
    int ret = enter(__func__, device, &g, identity); \
    if (ret) return ret;
#define GETTER(function, type, value) \
    int function(void *device, type *out) { OPEN(0) *out = value; return 0; }

int nvmlInitWithFlags(uint flags) {
    (void)flags;
    int ret = enter("nvmlInitWithFlags", 0, 0, 1);
    return ret ? ret : now.init;
}
int nvmlShutdown(void) { return 0; }
const char *nvmlErrorString(int code) { (void)code; return "a code of the stand-in"; }
int nvmlSystemGetDriverVersion(char *out, uint size) { snprintf(out, size, "%s", now.driver); return 0; }
int nvmlSystemGetNVMLVersion(char *out, uint size) { snprintf(out, size, "%s", now.library); return 0; }
int nvmlDeviceGetCount_v2(uint *out) {
    int ret = enter("nvmlDeviceGetCount_v2", 0, 0, 1);
    *out = reported_count = now.count;
    return ret;
}
int nvmlDeviceGetHandleByIndex_v2(uint index, void **out) {
    if (index >= (uint)now.count) return 2;
    void *device = &slots[now.gpu[index].epoch % 8 * MOST + index];
    OPEN(1)
    *out = device;
    return 0;
}
int nvmlDeviceGetUUID(void *device, char *out, uint size) { OPEN(1) snprintf(out, size, "%s", g.uuid); return 0; }
int nvmlDeviceGetName(void *device, char *out, uint size) { OPEN(1) snprintf(out, size, "%s", g.name); return 0; }
int nvmlDeviceGetPciInfo_v3(void *device, void *out) {
    OPEN(1)
    memset(out, 0, 68);
    strncpy((char *)out + 36, g.pci, 31);
    return 0;
}
int nvmlDeviceGetMemoryInfo(void *device, u64 *out) {
    OPEN(0)
    out[0] = g.total, out[1] = g.total - g.used, out[2] = g.used;
    return 0;
}
int nvmlDeviceGetMemoryInfo_v2(void *device, u64 *out) { /* version, total, reserved, free, used */
    OPEN(0)
    out[1] = g.total, out[2] = 0, out[3] = g.total - g.used, out[4] = g.used;
    return 0;
}
typedef struct { uint pid; u64 used; uint gi, ci; } Process;
int nvmlDeviceGetComputeRunningProcesses_v3(void *device, uint *count, Process *out) {
    OPEN(0)
    uint room = *count;
    *count = g.owners;
    if (!g.owners) return 0;
    if (room < (uint)g.owners || !out) return 7;
    for (int i = 0; i < g.owners; i++) out[i] = (Process){g.pid[i], g.memory[i], ~0u, ~0u};
    return 0;
}
typedef struct { uint id, scope; int64_t at, latency; uint type, ret; u64 value; } Field;
int nvmlDeviceGetFieldValues(void *device, int count, Field *f) {
    OPEN(0)
    for (int i = 0; i < count; i++) {
        f[i].type = 3, f[i].ret = 0;
        switch (f[i].id) {
        case 230: f[i].type = 1, f[i].value = 0xdead000000000000ULL | (uint)g.action, f[i].ret = g.action_ret; break;
        case 3: case 4: case 5: case 6: f[i].value = g.ecc[f[i].id - 3]; break;
        case 29: case 30: case 31: f[i].value = g.retired[f[i].id - 29]; break;
        case 38: f[i].value = g.link_errors; break;
        case 45: case 52: case 59: f[i].value = 0; break;
        case 91: f[i].type = 1, f[i].value = g.links; break;
        case 94: f[i].type = 1, f[i].value = g.replays; break;
        default: f[i].ret = 3;
        }
        for (uint n = 0; n < g.fields; n++)
            if (g.field[n].id == f[i].id) {
                int other_link = (f[i].id == 213 || f[i].id == 214) && f[i].scope != 1;
                f[i].type = 3, f[i].ret = g.field[n].ret, f[i].value = other_link ? 0 : g.field[n].value;
            }
    }
    return 0;
}
int nvmlDeviceGetRemappedRows(void *device, uint *c, uint *u, uint *pending, uint *failed) {
    OPEN(0)
    *c = g.rows[0], *u = g.rows[1], *pending = g.rows[2], *failed = g.rows[3];
    return 0;
}
int nvmlDeviceGetEccMode(void *device, uint *current, uint *pending) { OPEN(0) *current = *pending = g.ecc_mode; return 0; }
int nvmlDeviceGetMigMode(void *device, uint *current, uint *pending) { OPEN(0) *current = *pending = g.mig; return 0; }
GETTER(nvmlDeviceGetMaxMigDeviceCount, uint, 7)
int nvmlDeviceGetMigDeviceHandleByIndex(void *device, uint index, void **out) {
    OPEN(0)
    if (index >= g.instances) return 6;
    *out = &slots[g.instance[index] % MOST];
    return 0;
}
int nvmlDeviceGetNumaNodeId(void *device, uint *out) { OPEN(0) *out = g.numa; return g.numa ? 0 : 3; }
GETTER(nvmlDeviceGetCurrentClocksEventReasons, u64, g.clocks)
GETTER(nvmlDeviceGetUtilizationRates, uint, g.utilization) /* the first of two fields */
GETTER(nvmlDeviceGetPowerUsage, uint, g.power)
GETTER(nvmlDeviceGetEnforcedPowerLimit, uint, g.power_limit)
GETTER(nvmlDeviceGetCurrPcieLinkWidth, uint, g.width)
GETTER(nvmlDeviceGetMaxPcieLinkWidth, uint, g.width_max)
GETTER(nvmlDeviceGetPersistenceMode, uint, g.persistence)
int nvmlDeviceGetTemperatureV(void *device, uint *out) { OPEN(0) out[2] = g.temperature; return 0; }
int nvmlDeviceGetTemperature(void *device, uint sensor, uint *out) {
    (void)sensor;
    OPEN(0)
    *out = g.temperature;
    return 0;
}
int nvmlDeviceGetTemperatureThreshold(void *device, uint kind, uint *out) { (void)kind; OPEN(0) *out = g.slowdown; return 0; }
int nvmlDeviceGetNvLinkState(void *device, uint link, uint *out) {
    OPEN(0)
    if (link >= g.links) return 2;
    *out = link < g.up;
    return 0;
}
int nvmlDeviceValidateInforom(void *device) { OPEN(0) return g.inforom; }
typedef struct { uint8_t uuid[16]; uint status, clique; uint8_t state; } FabricV1;
typedef struct { uint version; FabricV1 v1; uint mask; uint8_t summary; } Fabric;
int nvmlDeviceGetGpuFabricInfo(void *device, FabricV1 *out) {
    OPEN(0)
    out->status = g.status, out->clique = 1, out->state = g.state;
    return 0;
}
int nvmlDeviceGetGpuFabricInfoV(void *device, Fabric *out) {
    OPEN(0)
    if (g.fabric_version < 2) return 13;
    if (out->version == 0x03000028 && g.fabric_version >= 3) out->summary = g.summary;
    else if (out->version != 0x02000024) return 25;
    out->v1.status = g.status, out->v1.clique = 1, out->v1.state = g.state, out->mask = g.mask;
    return 0;
}
GETTER(nvmlDeviceGetSupportedEventTypes, u64, 0xffff)
int nvmlEventSetCreate(void **out) { *out = slots; return enter("nvmlEventSetCreate", 0, 0, 1); }
int nvmlEventSetFree(void *set) { (void)set; return 0; }
int nvmlDeviceRegisterEvents(void *device, u64 types, void *set) { (void)types, (void)set; OPEN(0) return 0; }
typedef struct { void *device; u64 type, data; uint gi, ci; } EventData;
int nvmlEventSetWait_v2(void *set, EventData *out, uint ms) {
    (void)set;
    for (uint waited = 0, step;; waited += step) {
        int ret = enter("nvmlEventSetWait_v2", 0, 0, 1);
        if (ret || now.wait) return ret ? ret : now.wait;
        pthread_mutex_lock(&lock);
        step = now.poll > 0 ? now.poll : 10;
        for (int i = 0; i < now.events; i++)
            if (delivered[i] < now.event[i].count) {
                delivered[i]++;
                int of = now.event[i].gpu, at = now.gpu[of].epoch % 8 * MOST + of;
                *out = (EventData){&slots[at], now.event[i].type, now.event[i].data, ~0u, ~0u};
                pthread_mutex_unlock(&lock);
                return 0;
            }
        pthread_mutex_unlock(&lock);
        if (now.early || waited >= ms) return 10;
        pause_ms(step);
    }
}
