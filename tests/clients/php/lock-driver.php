<?php

// The PHP driver of the lock library tests, for one contender. python/lock_libraries/driver.py describes the line protocol.
//
// An adapter takes a connection, the lock's name and the lease in seconds. It returns a function that takes the lock, runs a callback and
// releases it, or returns false if it was refused.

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
    return function (bool $blocking, Closure $whileHeld) use ($redis, $name, $leaseS): bool {
        // This is what Cache::lock() returns for the Redis store.
        $lock = new PhpRedisLock(new PhpRedisConnection($redis), $name, $leaseS);
        return $blocking ? $lock->block(HOUR_S, $whileHeld) : $lock->get($whileHeld);
    };
}

function laravelFunnel(Redis $redis, string $name, int $leaseS): Closure
{
    return function (bool $blocking, Closure $whileHeld) use ($redis, $name, $leaseS): bool {
        $funnel = (new PhpRedisConnection($redis))->funnel($name)->limit(1)->releaseAfter($leaseS);
        try {
            return $funnel->block($blocking ? HOUR_S : 0)->then($whileHeld);
        } catch (LimiterTimeoutException) {
            return false;
        }
    };
}

function symfony(Redis $redis, string $name, int $leaseS, string $method): Closure
{
    $factory = new LockFactory(new RedisStore($redis));
    return function (bool $blocking, Closure $whileHeld) use ($factory, $name, $leaseS, $method): bool {
        $lock = $factory->createLock($name, $leaseS, false);
        if (!$lock->$method($blocking)) {
            return false;
        }
        $whileHeld();
        $lock->release();
        return true;
    };
}

[$id, , $adapter, $port, $name, $leaseMs] = explode(' ', trim(fgets(STDIN)));
$reply = fn (string $text) => fwrite(STDOUT, "$id $text\n");
$holdUntilRelease = function () use ($reply): bool {
    $reply('granted');
    fgets(STDIN);
    return true;
};

try {
    $redis = new Redis();
    $redis->connect('127.0.0.1', (int) $port);
    $arguments = [$redis, $name, intdiv((int) $leaseMs, 1000)];
    $withLock = match ($adapter) {
        'laravel' => laravel(...$arguments),
        'laravel-funnel' => laravelFunnel(...$arguments),
        'symfony' => symfony(...$arguments, method: 'acquire'),
        'symfony-read' => symfony(...$arguments, method: 'acquireRead'),
    };
    $reply('opened');
    while ($line = fgets(STDIN)) {
        $reply($withLock(trim($line) === "$id acquire", $holdUntilRelease) ? 'released' : 'refused');
    }
} catch (Throwable $error) {
    $reply('error ' . json_encode($error::class . ': ' . $error->getMessage()));
}
