# Model-written prompts in 18 languages, which no native speaker has reviewed. The groups are used
# in order, so the languages that most models support come first.
prompts:
  es: |
    <¿Me das tres consejos para|¿Qué errores debo evitar al|¿Me haces un plan para> <ahorrar agua|criar un cachorro|buscar empleo|viajar solo|tocar la guitarra>?
    <Resume|Ponle título a|Redacta con más calidez> este aviso: «Por obras en el tejado, la biblioteca cerrará hasta marzo. Los préstamos se renuevan solos».
    ¿Por qué <flota el hielo|bostezamos|hay mareas|se oxida el hierro>?
    Escríbele un mensaje a mi <casero|jefa|vecina> para <pedir disculpas|darle las gracias|cambiar la cita>.
    Compré <3..9> cuadernos a <2..5> euros y pagué con 50. ¿Cuánto me devuelven?
    Acabo de <mudarme a Bogotá|jubilarme|cambiar de carrera> y me siento un poco perdido.
    que hago de cenar con <garbanzos|atún|calabacín> y <arroz|huevos>
    Háblame brevemente de <los mayas|Frida Kahlo|la inflación|la selva amazónica>.
    Eres el asistente de una tienda. // Hola, mi pedido llegó <roto|incompleto|tarde>. ¿Qué puedo hacer?
    ¿Me conviene más <alquilar o comprar piso|aprender Python o Java|correr o nadar>?
  zh: |
    <第一次租房|养猫|学游泳|买二手车|冬天露营><要注意什么|大概得花多少钱|有哪些常见误区>？
    “等位等了快一个小时，菜倒是很新鲜，就是有点咸。”请<以店家身份回复|用一句话概括|判断一下褒贬并分析>这条评价。
    <高铁为什么这么稳|二十四节气是怎么来的|微波炉靠什么加热|熊猫为啥爱吃竹子>？
    帮我写一段<请假申请|婚礼祝福|面试自我介绍>，语气<正式|轻松>一点。
    仓库里原有<200..500>袋大米，每天运走<10..30>袋，<3..6>天后还剩几袋？
    最近<总是加班|跟室友闹矛盾|准备考研>，心里挺烦的，想找人聊聊。
    打算带父母去<成都|西安|杭州>玩<2..5>天，怎么安排比较好？
    用大白话讲讲<区块链|复利|量子纠缠|丝绸之路>。
    我想学做菜。 // 好呀，想从哪道菜开始？ // <番茄炒蛋|红烧肉|麻婆豆腐>吧，难不难？
    請問「<畫蛇添足|塞翁失馬|對牛彈琴>」的典故是什麼？
  fr: |
    <Par où commencer pour|Quel budget prévoir pour|Est-ce difficile de> <faire du compost|monter une association|rénover une cuisine|courir un semi-marathon> ?
    <Corrige|Reformule poliment|Réponds à> ce message : « salut, jai toujours pas recu les clés, tu peut me les déposer demain »
    D'où <vient le mistral|viennent les aurores boréales|vient le mot « salaire »> ?
    Rédige un court courriel pour <résilier mon abonnement|demander un stage|décliner une invitation>.
    Ma voiture consomme <4..9> litres aux 100 km. Combien m'en faut-il pour <2..8>00 km ?
    Mon fils <refuse de lire|a peur du noir|passe sa vie sur sa console> et je ne sais plus quoi faire.
    c'est quoi au juste <la laïcité|un algorithme|l'impressionnisme|le PIB>
    Pourriez-vous m'indiquer comment <réussir une béchamel|enlever une tache de vin|tailler un rosier> ?
    Je pars ce week-end. // Bonne idée ! Où ça ? // À <Lyon|Montréal|Dakar>. Tu me conseilles quoi ?
    Invente <un quatrain|une devinette> sur <la neige|un vieux vélo|le métro>.
  de: |
    Wir möchten <einen Hund anschaffen|weniger Fleisch essen|in den Alpen wandern|das Bad streichen>. <Worauf sollten wir achten?|Erstelle uns eine Checkliste.|Womit fangen wir an?>
    <Vereinfache|Kürze|Erkläre> diesen Satz: „Die Erstattung erfolgt vorbehaltlich der fristgerechten Vorlage sämtlicher Belege.“
    Wieso <beschlagen Fenster im Winter|geht Hefeteig auf|gibt es Schaltjahre>?
    Formuliere eine kurze <Krankmeldung|Einladung zum Grillen|Beschwerde über Lärm>.
    Jonas spart jede Woche <5..25> Euro. Wann kann er sich ein Rad für <2..6>00 Euro leisten?
    Ich habe morgen <meine Fahrprüfung|ein Gehaltsgespräch|meinen ersten Arbeitstag> und bin total nervös.
    Was spricht für und gegen <ein Tempolimit|Homeoffice|eine Wärmepumpe|ein Auslandsjahr>?
    Können Sie mir sagen, was <die Hanse|das Bauhaus|die Aufklärung> war?
    Du hilfst geduldig bei Technikfragen. // mein <Drucker|Handy|Router> geht nicht mehr an
    Nenne <drei|vier> Ideen für <einen Kindergeburtstag|ein Picknick|einen kleinen Balkon>.
  ja: |
    <家庭菜園|防災の準備|英会話|節約|登山>の<コツを教えて。|初心者がやりがちな失敗は？|計画を立ててほしいです。>
    「ごめん、電車が止まってて会議に遅れそう。先に始めといて」<を敬語に直して|への返事を作成して>ください。
    <梅雨|時差ぼけ|静電気|円安>はどうして起こるの？
    <取引先|先生>に送る<お礼|日程変更|お詫び>のメールを考えてください。
    1本<8..15>0円のペンを<2..6>本買って千円札を出しました。おつりはいくらですか。
    <一人暮らしを始めた|転職した|子どもが生まれた>ばかりで、毎日くたくたです。
    <金沢|札幌|福岡>に行くなら、何を食べるべき？
    <明治維新|クラウド|歌舞伎|再生可能エネルギー>のことを小学生向けにまとめて。
    何か趣味がほしいな。 // 屋内と屋外、どちらがお好きですか。 // <屋内|屋外>かな。安く済むものがいい。
    <夕立|古い駅|こたつ>をテーマに<俳句|短い物語>を作って。
  pt: |
    <Vale a pena|Do que eu preciso para|Quais são os riscos de> <morar fora|trabalhar por conta própria|instalar energia solar|acampar na serra>?
    <Responda a|Resuma|Deixe mais formal> esta avaliação: "O quarto era limpinho e o café ótimo, mas o barulho da rua não deixou ninguém dormir."
    Como é que <o Pix|uma hidrelétrica|a anestesia|o GPS> funciona?
    Crie uma legenda para divulgar minha <padaria|loja de roupas|oficina>.
    Uma geladeira de <12..40>00 reais foi parcelada em <4|5|10> vezes sem juros. Quanto fica cada parcela?
    Tô <sem ânimo pra estudar|com saudade de casa|gastando mais do que ganho>, me dá uma força?
    Quem foi <Machado de Assis|Vasco da Gama|Cesária Évora>?
    Ensine-me a preparar <pão de queijo|caldo verde|moqueca>.
    Quero adotar um bicho. // Que legal! Como é a sua casa? // É <pequena|grande>, e eu <trabalho fora|tenho dois filhos>.
    Nunca sei quando usar <mau ou mal|a crase|onde ou aonde>. Pode dar exemplos?
  ar: |
    <ما فوائد|كيف أبدأ|ما أبرز صعوبات> <تعلم البرمجة|العمل التطوعي|تربية النحل|الدراسة في الخارج>؟
    <لخص|أعد صياغة> هذا الإعلان: «تغلق المكتبة أبوابها أسبوعًا للصيانة، ويمكن إعادة الكتب عبر الصندوق الخارجي».
    كيف <تتكون الكثبان الرملية|يتحمل الجمل العطش|تعمل الألواح الشمسية>؟
    اكتب تهنئة لصديقي بمناسبة <تخرجه|زواجه|وظيفته الجديدة>.
    في المدرسة <4..9> فصول، وفي كل فصل <18..35> طالبًا. كم عدد الطلاب؟
    أجد صعوبة في <تنظيم وقتي|الاستيقاظ مبكرًا|الحديث أمام الناس>، فبماذا تنصحني؟
    حدثني باختصار عن <ابن سينا|الأندلس|الخط العربي|التجارة الإلكترونية>.
    أريد طريقة سهلة لتحضير <شوربة العدس|الكبسة|التبولة>.
    أنت مرشد سياحي ودود. // سأقضي يومين في <مراكش|عمّان|الإسكندرية>. أين أذهب؟
  ko: |
    <자취|캠핑|주식 투자|강아지 키우기> 처음인데 <뭘 조심해야 할까요?|준비할 것을 정리해 주세요.|팁 세 가지만 줘.>
    "배송은 빨랐는데 색상이 사진과 달라서 아쉬워요." 이 후기<에 답글을 달아|를 한마디로 요약해> 주세요.
    <김치는 왜 시어지나요|태풍은 어떻게 생기나요|한글은 누가 만들었나요>?
    <팀장님|교수님>께 보낼 <감사|새해 인사|일정 변경> 문자 좀 써 줘.
    한 줄에 <3..6>천 원인 김밥을 <2..9>줄 사면 모두 얼마예요?
    요즘 <취업 준비|이사|육아> 때문에 너무 지쳐요.
    <부산|경주|전주> 당일치기 코스를 짜 주세요.
    <금리|반도체|판소리|빅데이터>가 뭔지 쉽게 알려줄래?
    운동을 시작하려고 해. // 좋아요! 목표가 있나요? // <체력을 키우고|살을 빼고|자세를 고치고> 싶어.
  it: |
    <Conviene|Che cosa serve per|Quanto tempo ci vuole per> <fare il pane in casa|imparare il tedesco|girare la Sicilia in treno|aprire un bar>?
    <Rendi più cortese|Rispondi a> questo biglietto: «La sua auto blocca di nuovo il mio garage, la sposti subito».
    Come mai <la torre di Pisa pende|Venezia ha l'acqua alta|il peperoncino brucia>?
    Buttami giù due righe di auguri per <mia nonna|un collega che va in pensione|una laurea>.
    Per quattro persone servono <30..48>0 grammi di riso. Quanto ne serve per <6..12>?
    Ho litigato con <mio fratello|la mia coinquilina|il capo> e ci sto ancora male.
    Riassumi in poche frasi <i Promessi sposi|il Risorgimento|la teoria dell'evoluzione>.
    cosa devo guardare prima di comprare <un'auto usata|un portatile|un materasso>?
    Vorrei fare un orto. // Quanto spazio hai? // Solo un balcone <al sole|in ombra>.
  ru: |
    <Стоит ли|Что нужно, чтобы|Трудно ли> <завести попугая|переехать в деревню|выучить китайский|открыть кофейню>?
    Откуда <берётся роса|берётся эхо|взялись часовые пояса>?
    Составь объявление о <продаже дивана|пропаже кота|поиске репетитора>.
    Турист шёл <2..4> часа со скоростью <4..6> км/ч, а потом проехал <10..60> км. Каков весь путь?
    Хочу <сменить профессию|начать бегать|научиться рисовать>, но боюсь, что уже поздно.
    Чем знаменит <Байкал|Менделеев|Чехов|Эрмитаж>?
    подскажите, как <приготовить сырники|утеплить окна|ускорить старый ноутбук>
    Ты школьный учитель. // Я не понимаю <дроби|закон Ома|деепричастия>.
  hi: |
    <पैसे बचाने|अंग्रेज़ी सीखने|पेड़ लगाने|सुबह टहलने> के <क्या फ़ायदे हैं?|लिए कुछ सुझाव दीजिए।|लिए एक योजना बनाओ।>
    <मानसून कैसे आता है|दूध से दही कैसे बनता है|ग्रहण क्यों लगता है>?
    <दो दिन की छुट्टी|नया बैंक खाता खोलने|फ़ीस माफ़ी> के लिए आवेदन लिखिए।
    एक किलो आम <6..15>0 रुपये के हैं। <2..7> किलो का दाम बताओ।
    मुझे <परीक्षा|इंटरव्यू|मंच पर बोलने> से डर लगता है, क्या करूँ?
    <कबीर|होली|जल संरक्षण|योग> पर तीन वाक्य लिखो।
    घर पर <पोहा|मसाला चाय|खिचड़ी> बनाने की विधि बताइए।
  nl: |
    <Waar moet ik op letten bij|Wat zijn de nadelen van|Hoe bereid ik me voor op> <een verhuizing|een tussenjaar|een kampeervakantie|een eigen bedrijf>?
    Hoe werkt <een sluis|een hypotheek|een zonnepaneel> eigenlijk?
    Maak een kort gedichtje voor mijn <opa|buurvrouw|collega>.
    Ik fiets <6..25> km per dag, <3..5> dagen per week. Hoeveel is dat in vier weken?
    Ik vind het lastig om <nee te zeggen|op tijd te komen|te sparen>. Heb je tips?
    Wat valt er in <Gent|Utrecht|Groningen> te doen als het regent?
    Vertel eens iets over <Vermeer|de Waddenzee|de Deltawerken>.
  cs: |
    <Vyplatí se|Je těžké|Jak nejlépe> <chovat včely|studovat při práci|cestovat po Evropě vlakem|péct vlastní chleba>?
    Čím se proslavil <Karel IV.|Jan Amos Komenský|Antonín Dvořák>?
    Napiš mi krátkou <omluvenku do školy|pozvánku na oslavu|reklamaci bot>.
    Lístek stojí <8..25>0 korun. Kolik zaplatí <5..9> lidí?
    Poslední dobou <nic nestíhám|mě nebaví práce|se cítím osaměle>. Co s tím?
    Poraďte mi prosím, jak <uvařit bramboračku|ušetřit za topení|pěstovat rajčata>.
    Jak vzniká <bouřka|krápník|inflace>?
  tr: |
    <Para biriktirmek|Gitar öğrenmek|Kamp yapmak|Kedi sahiplenmek> istiyorum. <Nereden başlamalıyım|Nelere dikkat etmeliyim|Bir plan hazırlar mısın>?
    <Peri bacaları|Depremler|İnciler> nasıl oluşur?
    <Öğretmenime|Komşuma|Müdürüme> kısa bir teşekkür mesajı yazar mısın?
    Günde <10|20|25> sayfa okursam <2..6>00 sayfalık kitap kaç günde biter?
    Yeni bir <şehre taşındım|işe başladım|okula geçtim> ve alışmakta zorlanıyorum.
    <Menemen|Mercimek çorbası|Sütlaç> tarifi lazım.
    <Mimar Sinan|Göbeklitepe|Siber güvenlik> neden önemli?
  pl: |
    <Czy warto|Jak najtaniej|Czy trudno jest> <wyremontować łazienkę|założyć firmę|nauczyć się pływać|urządzić akwarium>?
    Skąd się bierze <bursztyn|smog|czkawka>?
    Ułóż życzenia dla <babci|szefa|młodej pary>.
    Kurtka kosztowała <2..6>00 zł i staniała o <1..4>0%. Ile kosztuje teraz?
    Mój pies <boi się burzy|gryzie meble|ciągle szczeka> i nie mam już siły.
    Co warto zwiedzić w <Gdańsku|Toruniu|Lublinie>?
    Wytłumacz mi, na czym polega <lokata|recykling|szyfrowanie>.
  vi: |
    <Học lập trình|Nuôi mèo|Bán hàng trên mạng|Đi du học> <có khó không|cần chuẩn bị gì|có lợi ích gì>?
    Vì sao <có sấm sét|lá cây màu xanh|miền Trung hay bị lũ>?
    Viết giúp mình lời chúc Tết gửi <ông bà|thầy cô|khách hàng>.
    Lớp có <30..45> học sinh, trong đó <12..25> bạn nữ. Hỏi có mấy bạn nam?
    Em mới <ra trường|đi làm|lên thành phố> và thấy rất áp lực.
    Hướng dẫn tôi cách <nấu phở gà|pha cà phê phin|viết CV>.
    Đi <Huế|Đà Lạt|Hội An> mùa nào đẹp nhất?
  id: |
    <Apa manfaat|Ada tips untuk|Apa saja tantangan> <menabung emas|kuliah sambil bekerja|berkebun di rumah|mendaki gunung>?
    Kenapa <gunung bisa meletus|harga barang terus naik|komodo dilindungi>?
    Buatkan pantun tentang <sahabat|sekolah|kopi>.
    Pak Budi memanen <50..120> kg jagung lalu menjual <10..45> kg. Berapa sisanya?
    Aku pengen buka usaha <laundry|katering|sablon>, tapi modalnya kecil.
    Tolong ceritakan sejarah singkat <Borobudur|batik|Majapahit>.
    Bagaimana cara merawat <motor|anggrek|baterai ponsel>?
  uk: |
    <Чи варто|Що потрібно, щоб|Чи складно> <працювати з дому|стати волонтером|вирощувати полуницю|подорожувати автостопом>?
    Навіщо потрібні <податки|щеплення|заповідники>?
    Придумай коротку казку про <їжачка|маяк|загублений ґудзик>.
    У саду <5..12> рядів по <6..15> яблунь. Скільки всього дерев?
    Я ніяк не можу <зосередитися|обрати професію|вивчити англійську>. Що порадиш?
    Як приготувати <деруни|вареники з вишнями|узвар>?
    Розкажіть трохи про <Карпати|Лесю Українку|писанки>.
