# Makes a Laravel project in ~/store. Debian has the framework, but no skeleton.
git init ~/store && cd ~/store && mkdir -p bootstrap config public
cat > config/app.php <<'END'
<?php return ['providers' => [Illuminate\Filesystem\FilesystemServiceProvider::class, Illuminate\View\ViewServiceProvider::class]];
END
cat > bootstrap/app.php <<'END'
<?php
require 'Illuminate/autoload.php';
$app = new Illuminate\Foundation\Application(dirname(__DIR__));
$app->singleton(Illuminate\Contracts\Debug\ExceptionHandler::class, Illuminate\Foundation\Exceptions\Handler::class);
$app['router']->get('/', fn () => 'the store');
$app['router']->get('/admin', fn () => 'secret');
$app['router']->get('/orders/{id}', fn ($id) => "order $id over " . request()->getScheme());
return $app;
END
cat > public/index.php <<'END'
<?php
$app = require __DIR__ . '/../bootstrap/app.php';
$app->make(Illuminate\Foundation\Http\Kernel::class)->handle(Illuminate\Http\Request::capture())->send();
END
