<?php

// The PHP driver of the lock library tests, for one contender. python/lock_libraries/driver.py describes the line protocol.
//
// An adapter takes a connection, the lock's name and the lease in seconds. It returns a function that takes the lock, runs a callback and
// releases it, or returns false if it was refused. A process shares its connection with nobody, and cannot be cancelled.

declare(strict_types=1);

use Illuminate\Cache\PhpRedisLock;
use Illuminate\Contracts\Redis\LimiterTimeoutException;
use Illuminate\Redis\Connections\PhpRedisConnection;
use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\Store\RedisStore;

require 'Illuminate/Cache/autoload.php';
require 'Illuminate/Redis/autoload.php';
require 'Symfony/Component/Lock/autoload.php';

const HOUR_S = 3600;

function laravel(Redis $redis, string $name, int $leaseS): Closure
{
    return function (string $verb, Closure $whileHeld) use ($redis, $name, $leaseS): bool {
        // This is what Cache::lock() returns for the Redis store.
        $lock = new PhpRedisLock(new PhpRedisConnection($redis), $name, $leaseS);
        // block() has no default limit.
        return $verb === 'try' ? $lock->get($whileHeld) : $lock->block(HOUR_S, $whileHeld);
    };
}

function laravelFunnel(Redis $redis, string $name, int $leaseS): Closure
{
    return function (string $verb, Closure $whileHeld) use ($redis, $name, $leaseS): bool {
        $funnel = (new PhpRedisConnection($redis))->funnel($name)->limit(1)->releaseAfter($leaseS);
        if ($verb !== 'wait') {
            $funnel->block($verb === 'try' ? 0 : HOUR_S);
        }
        try {
            return $funnel->then($whileHeld);
        } catch (LimiterTimeoutException) {
            return false;
        }
    };
}

function symfony(Redis $redis, string $name, int $leaseS, string $method): Closure
{
    $factory = new LockFactory(new RedisStore($redis));
    return function (string $verb, Closure $whileHeld) use ($factory, $name, $leaseS, $method): bool {
        $lock = $factory->createLock($name, $leaseS, false);
        if (!$lock->$method($verb !== 'try')) {
            return false;
        }
        $whileHeld();
        $lock->release();
        return true;
    };
}

/** Returns the verb of the next request that has a reply, and exits at the end of the input. */
function nextVerb(): string
{
    do {
        $verb = explode(' ', trim(fgets(STDIN) ?: exit(0)))[1];
    } while ($verb === 'cancel');
    return $verb;
}

function timeGet(Redis $redis): string
{
    $started = hrtime(true);
    $redis->get('unrelated');
    return 'got ' . intdiv(hrtime(true) - $started, 1000);
}

[$id, , $adapter, $port, $name, $leaseMs] = explode(' ', trim(fgets(STDIN)));
$reply = fn (string $text) => fwrite(STDOUT, "$id $text\n");
$redis = new Redis();
$holdUntilRelease = function () use ($reply, $redis): bool {
    $reply('granted');
    while (($verb = nextVerb()) === 'get') {
        $reply(timeGet($redis));
    }
    if ($verb === 'close') {
        $reply('closed');
        exit(0);
    }
    return true;
};

try {
    $redis->connect('127.0.0.1', (int) $port);
    $arguments = [$redis, $name, intdiv((int) $leaseMs, 1000)];
    $withLock = match ($adapter) {
        'laravel' => laravel(...$arguments),
        'laravel-funnel' => laravelFunnel(...$arguments),
        'symfony' => symfony(...$arguments, method: 'acquire'),
        'symfony-read' => symfony(...$arguments, method: 'acquireRead'),
    };
    $reply('opened');
    while (($verb = nextVerb()) !== 'close') {
        $reply(match ($verb) {
            'get' => timeGet($redis),
            'try' => $withLock($verb, $holdUntilRelease) ? 'released' : 'refused',
            'acquire', 'wait' => $withLock($verb, $holdUntilRelease) ? 'released' : 'gave-up',
        });
    }
    $reply('closed');
} catch (Throwable $error) {
    $reply('error ' . json_encode($error::class . ': ' . $error->getMessage()));
}
